//! Turns failed calls to a token into errors, and says what may cure them.

use cryptoki::error::{Error, RvError};
use holdfast_signer_keys::error::CustodyError;

/// A failed call: the error to report, and what may help.
#[derive(Clone, Debug)]
pub struct CallError {
    pub error: CustodyError,
    pub cure: Cure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cure {
    /// A fresh connection may help.
    Reconnect,
    /// The token has no session left for this worker; one that has a session may do the work.
    AnotherWorker,
    /// Nothing: the next attempt fails in the same way.
    None,
}

impl CallError {
    /// The token is unavailable, or seems to be.
    pub fn away(what: impl std::fmt::Display) -> Self {
        Self { error: CustodyError::Unavailable(what.to_string()), cure: Cure::Reconnect }
    }

    /// The token answered, and its answer is no.
    pub fn refused(what: impl std::fmt::Display) -> Self {
        CustodyError::Wrong(what.to_string()).into()
    }

    /// The answer does not fit the key. A stale handle can cause that, so a fresh connection may help.
    pub fn false_answer(what: impl std::fmt::Display) -> Self {
        Self { error: CustodyError::Wrong(what.to_string()), cure: Cure::Reconnect }
    }

    /// What failed, without the kind of failure.
    pub fn what(&self) -> &str {
        match &self.error {
            CustodyError::Unavailable(what) | CustodyError::Wrong(what) => what,
        }
    }
}

/// The failure is outside the token, so a new connection does not help.
impl From<CustodyError> for CallError {
    fn from(error: CustodyError) -> Self {
        Self { error, cure: Cure::None }
    }
}

/// A lost token returns any of a dozen codes, so all but a few count as unavailable.
impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        match &error {
            Error::Pkcs11(RvError::SessionCount, _) => {
                let what = "the PKCS#11 token has no session left: other programs hold them, or its limit is lower \
                            than it reports";
                Self { error: CustodyError::Unavailable(what.into()), cure: Cure::AnotherWorker }
            }
            Error::Pkcs11(code, function) if is_refusal(code) => Self::refused(format!("{function}: {}", name(code))),
            Error::Pkcs11(code, function) => Self::away(format!("{function}: {}", name(code))),
            Error::LibraryLoading(e) => Self::away(format!("the PKCS#11 library does not load: {e}")),
            _ => Self::away(error),
        }
    }
}

fn is_refusal(code: &RvError) -> bool {
    matches!(
        code,
        RvError::MechanismInvalid
            | RvError::MechanismParamInvalid
            | RvError::KeyFunctionNotPermitted
            | RvError::KeyTypeInconsistent
            | RvError::KeySizeRange
            | RvError::CurveNotSupported
            | RvError::DomainParamsInvalid
            | RvError::TemplateInconsistent
            | RvError::TemplateIncomplete
            | RvError::AttributeTypeInvalid
            | RvError::AttributeValueInvalid
            | RvError::FunctionNotSupported
    )
}

/// The code's name. Its `Display` is a paragraph of the specification.
pub fn name(code: &RvError) -> String {
    format!("{code:?}")
}
