//! `holdfast.front.v1`: the calls from a front to the leading replica.

#[allow(clippy::all, missing_docs)]
pub mod v1 {
    tonic::include_proto!("holdfast.front.v1");
}

macro_rules! from_kind {
    ($($module:ident $message:ident),*) => {$(
        impl From<v1::$module::Kind> for v1::$message {
            fn from(kind: v1::$module::Kind) -> Self {
                Self { kind: Some(kind) }
            }
        }
    )*};
}

from_kind!(relay_request RelayRequest, relay_response RelayResponse);

impl From<v1::follow_response::Kind> for v1::FollowResponse {
    fn from(kind: v1::follow_response::Kind) -> Self {
        Self { kind: Some(kind), twin: None }
    }
}
