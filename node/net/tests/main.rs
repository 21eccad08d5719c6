//! Connections to real servers on this machine.

mod https;
mod proxy;
