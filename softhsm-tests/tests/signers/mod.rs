//! Two signers serve one node. Losing either of them, or their database for a while, costs no payment (P7). An old copy of
//! their guard is noticed (P6), and operators can pause signing without helping a thief. With a bitcoind
//! of their own, they defend the channels by themselves.

mod archive;
mod database;
mod losses;
mod old_guard;
mod own_bitcoind;
mod pause;
mod watchtower;
