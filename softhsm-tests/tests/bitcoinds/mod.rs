//! A bitcoind that is dead, behind, pruned or lying costs no channel and no payment (P7).

mod broadcasts;
mod connections;
mod gossip;
mod handled;
mod leadership;
mod lies;
mod losses;
mod mempool;
mod network;
mod proxy;
mod relay;
mod verdicts;
