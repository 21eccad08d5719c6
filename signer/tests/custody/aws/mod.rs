//! Tests the AWS backends through the real SDKs over real HTTP: the conformance suite of all backends against moto,
//! then tests that are specific to each. A proxy in front of moto simulates faults that moto cannot.

mod chain;
mod deployed;
mod environment;
mod http;
mod kms;
pub mod moto;
mod program;
mod proxy;
mod secrets_manager;
mod world;

use super::suite;
