//! Exit codes of all programs, from `sysexits.h` where it has one.

use std::{path::Path, process::ExitCode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Ok = 0,
    /// The payment failed for good, or there is no route.
    PaymentFailed = 1,
    /// Another request has paid this invoice, or is paying it. This one has paid nothing.
    PaymentExists = 3,
    /// The command line is wrong.
    Usage = 64,
    /// A value is wrong: an unknown channel, a bad invoice.
    Data = 65,
    /// An input file is missing or cannot be read.
    NoInput = 66,
    /// No replica answers, or a part that it needs is unavailable. Trying again later may help.
    Unavailable = 69,
    /// A bug.
    Software = 70,
    /// An output file exists already.
    CannotCreate = 73,
    Io = 74,
    /// Not known yet: the payment is still under way, or no answer came in time.
    TryAgain = 75,
    /// The identity lacks the permission, or a rule of the signer refuses the request.
    NoPermission = 77,
    /// A configuration file, certificate or key is wrong.
    Config = 78,
}

impl Exit {
    /// Returns [`Self::Unavailable`], after which systemd starts a service again, if `file` is missing but may still
    /// appear. Devices and other daemons create the files in these folders, in any order at each boot.
    pub fn unless_awaiting(self, file: &Path) -> Self {
        if ["/dev", "/sys", "/run", "/var/run"].iter().any(|top| file.starts_with(top)) && !file.exists() {
            return Self::Unavailable;
        }
        self
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}
