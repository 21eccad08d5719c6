//! Tests what a confined process can do, and which secrets it keeps, in child processes and with the real program.

mod bounds;
mod commands;
mod memory;
mod program;
mod restarts;
mod unit;
