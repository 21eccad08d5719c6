//! Operators' calls to the signers of a node.

use std::{str::FromStr, time::Duration};

use holdfast_input::value;
use tonic::{Request, Response, Status, transport::Channel};

use crate::{
    error::Error,
    identity::Role,
    signer::v1::{GetStatusRequest, GetStatusResponse, SetLimitsRequest, signer_client::SignerClient},
    tls::{self, Credentials},
};

/// The most bytes of a request with a PSBT or with blocks. A PSBT contains the whole transaction of each coin, and one
/// that nodes relay has at most 100 kB.
pub const LARGEST_REQUEST: usize = 32 << 20;
/// The most points in one `Ecdh`. The first secret waits for the others, which take about a millisecond together.
pub const ECDHS_AT_ONCE: usize = 16;
/// The most payments in one `Release`. All other decisions wait meanwhile.
pub const RELEASED_AT_ONCE: usize = 64;
/// The most hashes and orders in one `GetOrderOutcomes`.
pub const ASKED_AT_ONCE: usize = 1000;
/// The most preimages in one `ShowPreimages`.
pub const SHOWN_AT_ONCE: usize = 1000;

/// The signers of one node, and the certificate of an operator.
#[derive(Clone)]
pub struct Signers {
    endpoints: Vec<String>,
    credentials: Credentials,
}

/// How long to wait for each signer.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Signers {
    /// Each endpoint has the form `host:port`.
    pub fn new(endpoints: Vec<String>, credentials: Credentials) -> Self {
        Self { endpoints, credentials }
    }

    /// Asks all signers for their state at the same time.
    pub async fn statuses(&self) -> Vec<(String, Result<GetStatusResponse, Error>)> {
        let asked: Vec<_> =
            self.endpoints.iter().map(|endpoint| tokio::spawn(self.clone().status(endpoint.clone()))).collect();
        let mut statuses = vec![];
        for (endpoint, asked) in self.endpoints.iter().zip(asked) {
            let status = asked.await.unwrap_or_else(|error| Err(Error::Internal(error.to_string())));
            statuses.push((endpoint.clone(), status));
        }
        statuses
    }

    /// Makes a call at the first signer that is available. That is enough, because all of them share one record.
    pub async fn on_any<Q: Clone, A>(
        &self,
        message: Q,
        call: impl AsyncFn(SignerClient<Channel>, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Error> {
        let mut away = vec![];
        for endpoint in &self.endpoints {
            let answer = match self.connect(endpoint).await {
                Ok(client) => call(client, request(message.clone())).await.map_err(Error::from),
                Err(error) => Err(error),
            };
            match answer {
                Err(Error::Unavailable { what, .. }) => away.push(format!("{endpoint}: {what}")),
                decided => return decided.map(Response::into_inner),
            }
        }
        Err(Error::unavailable(format!("no signer answers: {}", away.join("; "))))
    }

    /// Makes a call at one signer.
    pub async fn on_one<Q, A>(
        &self,
        endpoint: &str,
        message: Q,
        call: impl AsyncFn(SignerClient<Channel>, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Error> {
        Ok(call(self.connect(endpoint).await?, request(message)).await?.into_inner())
    }

    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    async fn status(self, endpoint: String) -> Result<GetStatusResponse, Error> {
        let mut client = self.connect(&endpoint).await?;
        Ok(client.get_status(request(GetStatusRequest {})).await?.into_inner())
    }

    async fn connect(&self, endpoint: &str) -> Result<SignerClient<Channel>, Error> {
        match tls::reach(endpoint, &self.credentials, Role::Signer, TIMEOUT).await {
            Ok(channel) => Ok(SignerClient::new(channel)),
            Err(error) => Err(Error::unavailable(error.why.to_string())),
        }
    }
}

/// The signer gives up on it after a while.
fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// The daily allowance, as operators type it: `2000000sat` or `default`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DailyAllowance {
    /// `None`: the default.
    pub sat: Option<u64>,
}

impl FromStr for DailyAllowance {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        if value::pasted(s).eq_ignore_ascii_case("default") {
            return Ok(Self { sat: None });
        }
        sat(s).map(|sat| Self { sat: Some(sat) })
    }
}

impl From<DailyAllowance> for SetLimitsRequest {
    fn from(allowance: DailyAllowance) -> Self {
        Self { daily_allowance_sat: allowance.sat }
    }
}

impl crate::signer::v1::Progress {
    /// Earlier signers recorded any count. One that no honest leader can reach starts again at 0.
    pub fn possible_count(stored: u64) -> u64 {
        if stored < 1 << 63 { stored } else { 0 }
    }
}

/// A refusal names this command if an operator can let the request pass.
pub const ALLOW_COMMAND: &str = "holdfast signer allow";

/// Reads the amount of a pass, as a refusal prints it.
pub fn pass_amount(text: &str) -> Result<u64, String> {
    sat(text)
}

/// Reads the id of a pass, as a refusal prints it.
pub fn pass_id(text: &str) -> Result<[u8; 32], String> {
    hex::FromHex::from_hex(text).map_err(|_| "must be 64 hex digits: copy them from the refusal".to_owned())
}

fn sat(text: &str) -> Result<u64, String> {
    // A limit, or the amount in a refusal, may exceed all bitcoin, which no other amount may.
    if let Some(Ok(sat)) = text.strip_suffix("sat").map(str::parse) {
        return Ok(sat);
    }
    let msat = value::msat(text)?;
    if msat.is_multiple_of(1000) { Ok(msat / 1000) } else { Err("is not a whole number of satoshi".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allowance_is_an_amount_with_its_unit_or_the_default() {
        let parse = |text: &str| text.parse::<DailyAllowance>().map(|allowance| allowance.sat);
        assert_eq!(parse("2000000sat"), Ok(Some(2_000_000)));
        assert_eq!(parse("0sat"), Ok(Some(0)));
        assert_eq!(parse("default"), Ok(None));
        for text in ["0.001btc", "100_000 sats", "100000000msat"] {
            assert_eq!((parse(text), pass_amount(text)), (Ok(Some(100_000)), Ok(100_000)), "{text}");
        }
        assert_eq!(pass_amount(&format!("{}sat", u64::MAX)), Ok(u64::MAX));
        for (bad, says) in [
            ("", "must be an amount"),
            ("none", "must be an amount"),
            ("-1sat", "must be an amount"),
            ("2000000", "2000000sat"),
            ("1.5sat", "whole number of satoshi"),
            ("1,000sat", "ambiguous"),
        ] {
            assert!(parse(bad).unwrap_err().contains(says), "{bad}");
        }
    }
}
