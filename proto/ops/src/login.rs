//! Decides who may see balances, payments, limits and addresses on a health listener.
//!
//! A load balancer and a monitor must reach that listener, so it often faces a whole network. On a loopback address, it
//! shows everything. On any other, it shows those figures only to a client with the token. Other clients still get the
//! remaining metrics, which are enough for every alert.
//!
//! The token is in [a file](crate::token_files) beside the program's TLS key. No setting names that file, so a release without logins accepts
//! the same configuration.

use std::{io, net::SocketAddr, path::Path};

use axum::{
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_input::file;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Nothing limits a client's attempts, so a shorter token could be guessed.
const MIN_TOKEN_BYTES: usize = 16;

/// Who may see everything on one listener.
pub enum Login {
    /// Every client may, because only this machine can connect.
    NotNeeded,
    /// A client with this token may.
    Token(Zeroizing<String>),
    /// Nobody may, because the file with this name is missing or unusable.
    Impossible(&'static str),
}

impl Login {
    /// Reads the token from the file `name` beside `tls_key`. A bad file hides the figures, and never stops the program.
    pub fn load(listener: SocketAddr, tls_key: &Path, name: &'static str) -> Self {
        if listener.ip().to_canonical().is_loopback() {
            return Self::NotNeeded;
        }
        let path = tls_key.with_file_name(name);
        let file = path.display();
        match file::password(&path) {
            Ok(token) if token.len() >= MIN_TOKEN_BYTES => return Self::Token(token),
            Ok(_) => {
                tracing::warn!(%file, "ignoring the health token: it must have {MIN_TOKEN_BYTES} or more characters")
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tracing::info!(%file, "the health listener shows no amounts until this file holds a health token");
            }
            Err(error) => {
                tracing::warn!(%file, %error, "cannot read the health token, so the health listener shows no amounts")
            }
        }
        Self::Impossible(name)
    }

    /// Whether a request may see everything. Prometheus sends a bearer token, and a browser sends it as any user's password.
    pub fn admits(&self, headers: &HeaderMap) -> bool {
        match self {
            Self::NotNeeded => true,
            Self::Token(token) => {
                offered(headers).is_some_and(|offered| offered.as_slice().ct_eq(token.as_bytes()).into())
            }
            Self::Impossible(_) => false,
        }
    }

    /// Returns the answer to a request for a page that it may not see.
    pub fn refusal(&self) -> Response {
        if let Self::Impossible(name) = self {
            let why =
                format!("this page needs a login: put a random health token into {name} beside tls.key, and restart\n");
            return (StatusCode::FORBIDDEN, why).into_response();
        }
        let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"Holdfast\"")];
        (StatusCode::UNAUTHORIZED, challenge, "log in with any user name, and the health token as the password\n")
            .into_response()
    }

    /// Returns the part of the OpenMetrics `text` that a request may see.
    ///
    /// A wrong token is no error here, so that a monitor with an outdated one keeps alerting.
    pub fn visible_metrics(&self, headers: &HeaderMap, text: String) -> String {
        if self.admits(headers) {
            return text;
        }
        text.split_inclusive('\n').filter(|line| !needs_login(metric_of(line))).collect()
    }
}

/// Whether only a client that has logged in sees this metric. A new amount is covered by the unit in its name.
pub fn needs_login(metric: &str) -> bool {
    match metric {
        // These are 0 unless the books are wrong.
        "holdfast_ledger_difference_msat" | "holdfast_ledger_unexplained_close_msat" => false,
        // This follows from the fee market, which is public.
        "holdfast_claim_fee_rate_sat_per_vb" => false,
        "holdfast_htlcs" | "holdfast_forwards" | "holdfast_forwards_total" => true,
        _ => metric.split('_').any(|word| matches!(word, "sat" | "msat")),
    }
}

/// Returns the name of the metric that a line describes or samples.
fn metric_of(line: &str) -> &str {
    let rest = ["# HELP ", "# TYPE ", "# UNIT "].into_iter().find_map(|start| line.strip_prefix(start));
    rest.unwrap_or(line).split([' ', '{']).next().unwrap_or_default()
}

fn offered(headers: &HeaderMap) -> Option<Zeroizing<Vec<u8>>> {
    let (scheme, value) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        Some(Zeroizing::new(value.trim().into()))
    } else if scheme.eq_ignore_ascii_case("basic") {
        let both = Zeroizing::new(BASE64_STANDARD.decode(value.trim()).ok()?);
        Some(Zeroizing::new(both.splitn(2, |byte| *byte == b':').nth(1)?.into()))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::token_files::NODE_TOKEN;

    const TOKEN: &str = "0123456789:abcdef";

    fn login(listener: &str, token: Option<&str>) -> Login {
        let folder = tempfile::tempdir().unwrap();
        if let Some(token) = token {
            fs::write(folder.path().join(NODE_TOKEN), format!("{token}\n")).unwrap();
        }
        Login::load(listener.parse().unwrap(), &folder.path().join("tls.key"), NODE_TOKEN)
    }

    fn sending(authorization: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::AUTHORIZATION, authorization.parse().unwrap())])
    }

    #[test]
    fn only_a_loopback_listener_needs_no_login() {
        for token in [None, Some(TOKEN)] {
            for (listener, is_open) in [
                ("127.0.0.1:1", true),
                ("[::1]:1", true),
                ("0.0.0.0:1", false),
                ("[::]:1", false),
                ("10.0.0.1:1", false),
            ] {
                assert_eq!(login(listener, token).admits(&HeaderMap::new()), is_open, "{listener}");
            }
        }
    }

    #[test]
    fn the_token_works_as_a_bearer_token_and_as_a_password() {
        let login = login("0.0.0.0:1", Some(TOKEN));
        let basic = |both: &str| format!("Basic {}", BASE64_STANDARD.encode(both));
        for right in [format!("Bearer {TOKEN}"), format!("bearer {TOKEN}"), basic(&format!("ann:{TOKEN}"))] {
            assert!(login.admits(&sending(&right)), "{right}");
        }
        for wrong in ["Bearer 0123456789".into(), "Bearer ".into(), "Basic %".into(), basic("ann:"), TOKEN.into()] {
            assert!(!login.admits(&sending(&wrong)), "{wrong}");
        }
        assert!(login.refusal().headers().contains_key(header::WWW_AUTHENTICATE));
    }

    #[test]
    fn an_empty_or_short_token_admits_nobody() {
        for token in ["", "short"] {
            let login = login("0.0.0.0:1", Some(token));
            assert!(!login.admits(&sending(&format!("Bearer {token}"))));
            assert_eq!(login.refusal().status(), StatusCode::FORBIDDEN);
        }
    }

    #[test]
    fn without_a_login_the_metrics_lose_their_amounts_and_stay_well_formed() {
        let open =
            "# HELP holdfast_leading Whether it pays 1 sat.\n# TYPE holdfast_leading gauge\nholdfast_leading 1\n";
        let amounts = "# HELP holdfast_balance_sat Money.\n# TYPE holdfast_balance_sat gauge\n\
            holdfast_balance_sat{where=\"closing\"} 7\n# TYPE holdfast_payments_msat counter\n\
            holdfast_payments_msat_total 7\n";
        let (all, login) = (format!("{amounts}{open}# EOF\n"), login("0.0.0.0:1", Some(TOKEN)));
        assert_eq!(login.visible_metrics(&sending("Bearer outdated"), all.clone()), format!("{open}# EOF\n"));
        assert_eq!(login.visible_metrics(&sending(&format!("Bearer {TOKEN}")), all.clone()), all);
    }
}
