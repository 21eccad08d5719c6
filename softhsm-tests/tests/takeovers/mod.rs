//! The leader dies, freezes or hands over: the next one loses nothing (P2), and a stale leader is harmless (P3).

mod cut_off;
mod frozen;
mod handover;
mod hangs;
mod history;
mod kill;
mod lost_answers;
mod warm;
