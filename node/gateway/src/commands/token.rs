//! `holdfast-gateway token`.

mod btcpay;
mod list;
mod revoke;

use std::{
    io::{self, Write},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use bitcoin::hashes::{Hash, sha256};
use holdfast_client::Node;
use holdfast_input::value;
use holdfast_net::HostPort;
use holdfast_ops::exit::Exit;
use holdfast_proto::{roles::OperatorRole, scope::Scope};
use time::OffsetDateTime;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::{ConfigFile, Failure, block_on, replicas, wrong_config};
use crate::{
    config::{ApiConfig, GatewayConfig},
    serve::certificate,
    token::{self, Token, TokenKey, list::Rights},
};

/// How long `list` and `revoke` look for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// `new` also works without a node, so it looks for a leader only briefly, and limits the whole attempt.
const BRIEF_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const LONGEST_REGISTRATION: Duration = Duration::from_secs(10);

#[derive(clap::Subcommand)]
pub enum Command {
    /// Make a macaroon and print it. The node lists its id and rights, but nothing stores the macaroon itself
    New(New),
    /// List the ids, rights and expiries of the macaroons
    List(ConfigFile),
    /// Make all gateways refuse a macaroon within seconds, for good. Exits with 65 if no listed macaroon has the id
    Revoke(revoke::Revoke),
}

#[derive(clap::Args)]
pub struct New {
    #[command(flatten)]
    file: ConfigFile,
    /// Who uses it; its id begins with this name
    #[arg(value_parser = token::name)]
    name: String,
    /// What it may do: read, invoice, spend or admin
    #[arg(long, value_parser = token::role)]
    role: OperatorRole,
    /// How long it is valid, such as 90d [default: until you revoke it]
    #[arg(long, value_name = "TIME", value_parser = value::duration)]
    expiry: Option<Duration>,
    /// The most that one payment may cost, with its fee limit
    #[arg(long, value_name = "AMOUNT", value_parser = value::msat)]
    max_payment: Option<u64>,
    /// The most that it may spend in a day, at all gateways together
    #[arg(long, value_name = "AMOUNT", value_parser = value::msat)]
    max_daily: Option<u64>,
    /// Keep it to the invoices, payments, addresses and idempotency keys of the macaroons with this scope
    #[arg(long, value_name = "NAME")]
    scope: Option<Scope>,
    /// Show it the preimages of open invoices, as Alby Hub needs. With one, a node on the route can take the payment
    #[arg(long)]
    preimages: bool,
    /// Let it accept and refuse new channels without the role admin
    #[arg(long, conflicts_with_all = ["scope", "preimages"])]
    screening: bool,
    /// Print what this client needs, instead of the bare macaroon
    #[arg(long = "for", value_name = "CLIENT")]
    client: Option<Client>,
    /// Where that client reaches the gateway [default: api.listen]
    #[arg(long, value_name = "HOST:PORT", requires = "client")]
    address: Option<HostPort>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Client {
    /// A connection string for BTCPay Server
    Btcpay,
    /// Lines for the .env file of LNbits
    Lnbits,
    /// A URI for wallets and dashboards
    Lndconnect,
    /// A file for `curl --config`, which keeps the macaroon out of the list of processes
    Curl,
    /// Bytes for a file that `lncli --macaroonpath` reads
    Lncli,
}

impl Command {
    /// Returns what to print.
    pub fn run(self) -> Result<Zeroizing<Vec<u8>>, Failure> {
        match self {
            Self::New(new) => new.run(),
            Self::List(file) => Ok(list::run(&file)?.into_bytes().into()),
            Self::Revoke(revoke) => Ok(revoke.run()?.into_bytes().into()),
        }
    }
}

impl New {
    fn run(self) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let usage = |why: &str| (Exit::Usage, why.to_owned());
        if self.max_payment.or(self.max_daily).is_some() && self.role != OperatorRole::Spend {
            return Err(usage(
                "limits need --role spend: lower roles spend nothing, and no budget counts what admin costs",
            ));
        }
        if self.scope.is_some() && self.role == OperatorRole::Admin {
            return Err(usage("--scope needs a lower role: an admin acts for the whole node"));
        }
        if self.preimages && self.role == OperatorRole::Read {
            return Err(usage("--preimages needs --role invoice or higher"));
        }
        if self.screening && self.role == OperatorRole::Read {
            return Err(usage("--screening needs --role invoice or higher"));
        }
        let expires =
            |left: Duration| OffsetDateTime::now_utc().checked_add(left.try_into().ok()?)?.replace_nanosecond(0).ok();
        let expires = self.expiry.map(|left| expires(left).ok_or_else(|| usage("--expiry is too long: leave it out")));
        let config = self.file.load()?;
        let random = holdfast_client::new_key().map_err(|error| (Exit::Software, error.to_string()))?;
        let key = TokenKey::load(&config.api.token_key).map_err(wrong_config)?;
        let right = match (self.preimages, self.screening) {
            (true, _) => token::WITH_PREIMAGES,
            (_, true) => token::FOR_SCREENING,
            _ => "",
        };
        let token = Token {
            id: token::id::new(&self.name, &random, right),
            role: self.role,
            expires: expires.transpose()?,
            payment_limit_msat: self.max_payment,
            daily_limit_msat: self.max_daily,
            scope: self.scope.clone(),
        };
        let text = key.issue(&token).map_err(wrong_config)?;
        let printed = self.for_client(&config.api, &text)?;
        // If these lines cannot be written, there is nowhere left to report it.
        if let Err((_, why)) = register(&config, &key, &token) {
            let _ =
                writeln!(io::stderr(), "warning: the macaroon works, but is unlisted until a client uses it: {why}");
        }
        let _ = writeln!(io::stderr(), "to revoke this macaroon, run: holdfast-gateway token revoke {}", token.id);
        Ok(printed)
    }

    fn for_client(&self, api: &ApiConfig, token: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let Some(client) = self.client else { return Ok(format!("{token}\n").into_bytes().into()) };
        let own = match api.listen.ip().is_unspecified() {
            true => format!("localhost:{}", api.listen.port()),
            false => api.listen.to_string(),
        };
        let address = self.address.as_ref().map_or(own, ToString::to_string);
        let file = std::path::absolute(&api.certificate).unwrap_or_else(|_| api.certificate.clone());
        let chain = certificate::chain(&file).map_err(wrong_config)?;
        // BTCPay Server compares its pin with the last certificate of the chain.
        let trusted = chain.last().ok_or((Exit::Config, "no certificate".to_owned()))?;
        let (file, bytes) = (file.display().to_string(), Zeroizing::new(hex::decode(token).unwrap_or_default()));
        let text = match client {
            Client::Btcpay => {
                let _ = write!(io::stderr(), "{}", btcpay::advice(&address, &file, &chain));
                let pin = sha256::Hash::hash(trusted);
                format!("type=lnd-rest;server=https://{address}/;macaroon={token};certthumbprint={pin}")
            }
            Client::Lnbits => format!(
                "LNBITS_BACKEND_WALLET_CLASS=LndRestWallet\nLND_REST_ENDPOINT=https://{address}/\n\
                 LND_REST_CERT={file:?}\nLND_REST_MACAROON={token}"
            ),
            Client::Lndconnect => {
                let [cert, macaroon] = [&trusted[..], &bytes].map(|bytes| BASE64_URL_SAFE_NO_PAD.encode(bytes));
                format!("lndconnect://{address}?cert={cert}&macaroon={macaroon}")
            }
            Client::Curl => format!("cacert = {file:?}\nheader = \"Authorization: Bearer {token}\""),
            Client::Lncli => return Ok(bytes),
        };
        Ok((text + "\n").into_bytes().into())
    }
}

/// Adds a new macaroon to the node's list.
fn register(config: &GatewayConfig, key: &TokenKey, token: &Token) -> Result<(), Failure> {
    let node = Node::new(replicas(config)?, BRIEF_LEADER_TIMEOUT);
    let rights = Rights::issued(token);
    block_on(async {
        let registered = timeout(LONGEST_REGISTRATION, token::list::register(&node, key, &token.id, &rights)).await;
        registered.unwrap_or_else(|_| Err("the node does not answer".into())).map_err(|why| (Exit::Unavailable, why))
    })
}
