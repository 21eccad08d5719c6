//! LND's messages.

#![allow(clippy::all, dead_code)]

macro_rules! packages {
    ($($name:ident)*) => {$(
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
        }
    )*};
}

packages! { lnrpc chainrpc invoicesrpc routerrpc verrpc walletrpc }
