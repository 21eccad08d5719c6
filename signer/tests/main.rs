//! The signer's integration tests, in one program. A test that needs a process to itself starts this program again.

mod confinement;
mod custody;
mod guard;
mod guard_postgres;
mod life;
mod program;
mod support;
mod thefts;
