//! This machine: processes, ports, files, and waiting for them. Uses no other group.

pub mod delays;
pub mod distance;
pub mod files;
pub mod host;
pub mod kernel;
pub mod ports;
pub mod process;
pub mod programs;
pub mod sockets;
pub mod used;
pub mod wait;
pub mod web;
