//! The interface to a signer: one blocking method for each call.

use holdfast_proto::{error::Error, for_each_signer_call, signer::v1};

/// Receives the answer to a call that nobody waits for.
pub type Answer<T> = Box<dyn FnOnce(Result<T, Error>) + Send>;

/// Calls that came after the trait's release have a default, so that existing transports still compile.
macro_rules! method {
    (sign_receipts($request:ident) -> $response:ident) => {
        fn sign_receipts(&self, _request: v1::$request) -> Result<v1::$response, Error> {
            Err(Error::Internal("this transport does not implement `sign_receipts`".into()))
        }
    };
    (confirm_funding($request:ident) -> $response:ident) => {
        fn confirm_funding(&self, _request: v1::$request) -> Result<v1::$response, Error> {
            Err(Error::Internal("this transport does not implement `confirm_funding`".into()))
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
