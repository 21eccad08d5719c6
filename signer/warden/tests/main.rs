//! Tests a sealed signer's calls without a machine: the real warden, signer and `holdfast`, with a TPM in software whose PCRs
//! are extended as a boot would. `make sealed-test` boots the image.

mod attestation;
mod keys;
mod site;
mod tasks;
mod withdrawal;
