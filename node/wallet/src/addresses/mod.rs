//! Addresses: derives their scripts, remembers which were given out, and looks ahead for a rescan.

pub mod destinations;
pub mod lookahead;
pub mod receive_scripts;
pub mod scripts;
pub mod taproot;
