//! Keys stay in the signer (P1), and a missing key is never replaced by a new one (P8).

mod backends;
mod devices;
mod import;
mod lost_token;
mod memory;
mod two_tokens;
