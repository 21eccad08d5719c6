//! Tests the life of a key as an operator sees it, with real programs in a temporary directory.

mod aws;
mod backup;
mod folders;
mod import;
mod look;
mod loss;
mod moves;
mod new_node;
mod recover;
mod rewrap;
mod secrets;
mod several;
