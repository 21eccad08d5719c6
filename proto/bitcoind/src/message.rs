//! Requests, replies, and what they mean.

use std::vec::IntoIter;

use hyper::StatusCode;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::method::Method;

/// Why a call has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// bitcoind has understood the call, and will answer the same again.
    #[error("{message}")]
    Refused { code: i64, message: String },
    #[error("refuses {0}: check its rpcallowip and rpcwhitelist")]
    Forbidden(Method),
    #[error("its answer is larger than {0} bytes")]
    TooLarge(usize),
    /// It may answer later.
    #[error("{0}")]
    Away(String),
    /// No honest bitcoind gives this answer.
    #[error("{0}")]
    Lie(String),
}

/// RPC_INVALID_ADDRESS_OR_KEY: bitcoind does not know the block or the transaction.
pub const NOT_FOUND: i64 = -5;
/// RPC_IN_WARMUP
const WARMING_UP: i64 = -28;

pub fn call(id: usize, method: Method, params: impl Serialize) -> Value {
    json!({ "id": id, "method": method.name(), "params": params })
}

pub fn batch(method: Method, params: &[Value]) -> Value {
    params.iter().enumerate().map(|(id, params)| call(id, method, params)).collect()
}

/// The replies to a [`batch`] of `count` calls, in the order of the calls.
pub fn in_order<T>(method: Method, count: usize, mut replies: Vec<Reply<T>>) -> Result<IntoIter<Reply<T>>, Failure> {
    replies.sort_by_key(|reply| reply.id);
    if !replies.iter().map(|reply| reply.id).eq((0..count).map(Some)) {
        return Err(Failure::Lie(format!("gave other answers than those to {count} calls of {method}")));
    }
    Ok(replies.into_iter())
}

#[derive(Deserialize)]
#[serde(bound = "T: Deserialize<'de>")]
pub struct Reply<T> {
    id: Option<usize>,
    #[serde(default, deserialize_with = "present")]
    result: Option<Option<T>>,
    error: Option<ReplyError>,
}

#[derive(Deserialize)]
struct ReplyError {
    code: i64,
    message: String,
}

impl<T: DeserializeOwned> Reply<T> {
    pub fn into_result(self) -> Result<T, Failure> {
        let missing = || Failure::Lie("its answer has no result".into());
        match (self.error, self.result) {
            (Some(ReplyError { code: WARMING_UP, message }), _) => {
                Err(Failure::Away(format!("is starting: {}", printable(&message))))
            }
            (Some(ReplyError { code, message }), _) => Err(Failure::Refused { code, message: printable(&message) }),
            (None, Some(Some(result))) => Ok(result),
            (None, Some(None)) => T::deserialize(Value::Null).map_err(|_| missing()),
            (None, None) => Err(missing()),
        }
    }
}

fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// bitcoind sends the error of a call with status 400, 404 or 500. Any other failure is a proxy's, and may be JSON too.
pub fn parse<R: DeserializeOwned>(method: Method, status: StatusCode, body: &[u8]) -> Result<R, Failure> {
    let has_error = || serde_json::from_slice::<Reply<Value>>(body).is_ok_and(|reply| reply.error.is_some());
    let is_from_bitcoind = status.is_success() || (matches!(status.as_u16(), 400 | 404 | 500) && has_error());
    match serde_json::from_slice(body) {
        Ok(reply) if is_from_bitcoind => Ok(reply),
        Err(error) if status.is_success() => {
            Err(Failure::Lie(printable(&format!("its answer to {method} is malformed: {error}"))))
        }
        _ => Err(Failure::Away(format!("answered {method} with HTTP {status}"))),
    }
}

/// Makes a bitcoind's text fit for one line of the log.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(300).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Null means that a block is valid, or that an output is spent.
    #[test]
    fn a_proxys_error_in_json_is_not_the_result_null() {
        let verdict = |status, body: &str| {
            parse::<Reply<Option<String>>>(Method::SubmitBlock, status, body.as_bytes())?.into_result()
        };
        let of_proxy = r#"{"message":"too large"}"#;
        assert_eq!(verdict(StatusCode::OK, r#"{"result":null,"error":null,"id":0}"#), Ok(None));
        assert!(matches!(verdict(StatusCode::OK, of_proxy), Err(Failure::Lie(_))));
        let refused = verdict(StatusCode::PAYLOAD_TOO_LARGE, of_proxy);
        assert!(matches!(&refused, Err(Failure::Away(why)) if why.contains("HTTP 413")), "{refused:?}");
        let of_bitcoind = r#"{"result":null,"error":{"code":-22,"message":"no block"},"id":0}"#;
        let refused = verdict(StatusCode::INTERNAL_SERVER_ERROR, of_bitcoind);
        assert_eq!(refused, Err(Failure::Refused { code: -22, message: "no block".into() }));
    }
}
