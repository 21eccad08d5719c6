//! Runs one conformance suite against every custody backend, then tests that are specific to each.

pub mod aws;
mod file;
mod pkcs11;
mod pkcs11_devices;
mod pkcs11_habits;
mod pkcs11_keys;
mod pkcs11_outages;
mod pkcs11_p11_kit;
mod pkcs11_processes;
mod pkcs11_sealed;
mod pkcs11_stops;
mod qualify;
pub mod softhsm;
mod suite;
mod vault;
