//! The error of a command.

use std::{fmt, io, path::Path};

pub use holdfast_ops::exit::Exit;
use holdfast_proto::{error::Error, tls::TlsError};
use holdfast_signer::{
    config::ConfigError, error::CustodyError, guard::StoreError, harden::ConfineError, seed::backup::JoinError,
    service::StartError,
};

/// An exit code from sysexits.h for service managers and scripts, and one line for people.
#[derive(Debug)]
pub struct Failure {
    exit: Exit,
    why: String,
}

impl Failure {
    pub fn new(exit: Exit, why: impl fmt::Display) -> Self {
        Self { exit, why: why.to_string() }
    }

    /// A file from the command line cannot be read.
    pub fn of_input(error: CustodyError) -> Self {
        match error {
            CustodyError::Unavailable(what) => Self::new(Exit::NoInput, what),
            CustodyError::Wrong(why) => Self::new(Exit::NoPermission, why),
        }
    }

    /// A file cannot be written.
    pub fn cannot_write(path: &Path, why: impl fmt::Display) -> Self {
        Self::new(Exit::CannotCreate, format!("{}: {why}", path.display()))
    }

    /// The process cannot install its signal handlers.
    pub fn of_signals(error: io::Error) -> Self {
        Self::new(Exit::Software, format!("cannot handle signals: {error}"))
    }

    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// Appends `more` to the message.
    pub fn and(self, more: impl fmt::Display) -> Self {
        Self { why: format!("{}; {more}", self.why), ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let exit = match error {
            ConfigError::Read { .. } => Exit::NoInput,
            ConfigError::Parse { .. } => Exit::Config,
        };
        Self::new(exit, error)
    }
}

impl From<CustodyError> for Failure {
    fn from(error: CustodyError) -> Self {
        match error {
            CustodyError::Unavailable(what) => Self::new(Exit::Unavailable, format!("custody unavailable: {what}")),
            CustodyError::Wrong(why) => Self::new(Exit::NoPermission, format!("custody refused: {why}")),
        }
    }
}

impl From<TlsError> for Failure {
    fn from(error: TlsError) -> Self {
        Self::new(Exit::Config, error)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::new(Exit::Unavailable, error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match error {
            Error::Unavailable { .. } => Exit::Unavailable,
            Error::Refused { .. } | Error::StaleTerm { .. } => Exit::NoPermission,
            Error::Misuse { .. }
            | Error::NotFound(_)
            | Error::AlreadyExists(_)
            | Error::MayBeDone { .. }
            | Error::Internal(_) => Exit::Software,
        };
        Self::new(exit, error)
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Custody(error) => error.into(),
            StartError::Guard(error) => error.into(),
            StartError::BeyondPolicy(why) => Self::new(Exit::Config, why),
        }
    }
}

impl From<ConfineError> for Failure {
    fn from(error: ConfineError) -> Self {
        let exit = match &error {
            ConfineError::Absent(path) => Exit::Config.unless_awaiting(path),
            ConfineError::Landlock(_) | ConfineError::Seccomp(_) => Exit::Unavailable,
        };
        Self::new(exit, error)
    }
}

impl From<JoinError> for Failure {
    fn from(error: JoinError) -> Self {
        match error {
            JoinError::Custody(error) => error.into(),
            error => Self::new(Exit::Data, error),
        }
    }
}
