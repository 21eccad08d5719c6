//! The interface to a signer: one blocking method for each call.

use holdfast_proto::{error::Error, for_each_signer_call, signer::v1};

/// Receives the answer to a call that nobody waits for.
pub type Answer<T> = Box<dyn FnOnce(Result<T, Error>) + Send>;

/// Calls that came after the trait's release have a default, so that existing transports still compile.
macro_rules! method {
    (sign_receipts $($rest:tt)*) => { method!(@later sign_receipts $($rest)*); };
    (sign_tip $($rest:tt)*) => { method!(@later sign_tip $($rest)*); };
    (confirm_funding $($rest:tt)*) => { method!(@later confirm_funding $($rest)*); };
    (get_policy $($rest:tt)*) => { method!(@later get_policy $($rest)*); };
    (set_policy $($rest:tt)*) => { method!(@later set_policy $($rest)*); };
    (cast_vote $($rest:tt)*) => { method!(@later cast_vote $($rest)*); };
    (show_preimages $($rest:tt)*) => { method!(@later show_preimages $($rest)*); };
    (get_order_outcomes $($rest:tt)*) => { method!(@later get_order_outcomes $($rest)*); };
    (@later $call:ident($request:ident) -> $response:ident) => {
        fn $call(&self, _request: v1::$request) -> Result<v1::$response, Error> {
            Err(Error::Internal(format!("this transport does not implement `{}`", stringify!($call))))
        }
    };
    ($call:ident($request:ident) -> $response:ident) => {
        fn $call(&self, request: v1::$request) -> Result<v1::$response, Error>;
    };
}

macro_rules! transport {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        /// Makes one attempt at each call. `Error::Unavailable` means that nothing was decided, so the caller may try
        /// again. Every call may block.
        ///
        /// [`for_each_call!`](crate::for_each_call) implements it without spelling out the calls:
        ///
        /// ```ignore
        /// macro_rules! in_process {
        ///     ($($call:ident($request:ident) -> $response:ident;)*) => {
        ///         impl Transport for InProcess {
        ///             $(fn $call(&self, request: v1::$request) -> Result<v1::$response, Error> {
        ///                 self.core.$call(&self.caller, request)
        ///             })*
        ///         }
        ///     };
        /// }
        /// holdfast_signer_client::for_each_call!(in_process);
        /// ```
        pub trait Transport: Send + Sync + 'static {
            $(method!($call($request) -> $response);)*

            /// Starts a call without blocking, if the transport can. It may call `answer` before it returns.
            fn ecdh_ahead(&self, request: v1::EcdhRequest, answer: Answer<v1::EcdhResponse>) {
                answer(self.ecdh(request));
            }

            /// Like [`Self::ecdh_ahead`], for a signature of gossip.
            fn sign_gossip_ahead(&self, request: v1::SignGossipRequest, answer: Answer<v1::SignatureResponse>) {
                answer(self.sign_gossip(request));
            }
        }
    };
}

for_each_signer_call!(transport);
