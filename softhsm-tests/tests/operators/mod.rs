//! The interfaces for operators and their programs: errors, events, metrics, the status page and the API's clients.

mod bursts;
mod demo;
mod doctor;
mod drill;
mod errors;
mod events;
mod health;
mod init;
mod ledger;
mod monitoring;
mod pages;
mod python_client;
mod standard;
mod tutorial;
