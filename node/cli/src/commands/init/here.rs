//! Turns options into the description of one machine, which the operator can edit from then on.

use std::path::{Path, PathBuf};

use holdfast_ops::exit::Exit;
use toml::{Table, Value, toml};

use super::{
    DESCRIPTION,
    description::rpc_port,
    disk,
    settings::{find, merge},
};
use crate::failure::Failure;

/// What the options gave the last time.
pub const UNEDITED: &str = "authority/options.toml";

#[derive(Debug, clap::Args)]
#[group(id = "here", requires = "network")]
#[command(next_help_heading = "On this machine")]
pub struct Here {
    /// bitcoin, testnet4, signet or regtest
    #[arg(long)]
    network: Option<String>,
    /// bitcoind's RPC [default: the network's port on 127.0.0.1]
    #[arg(long, value_name = "HOST:PORT")]
    bitcoind: Option<String>,
    /// bitcoind's cookie, which the users holdfast-node and holdfast-signer must be able to read
    #[arg(long, value_name = "FILE", conflicts_with = "bitcoind_user")]
    bitcoind_cookie: Option<PathBuf>,
    /// bitcoind's RPC user
    #[arg(long, value_name = "USER", requires = "bitcoind_password_file")]
    bitcoind_user: Option<String>,
    /// The file with that user's password
    #[arg(long, value_name = "FILE", requires = "bitcoind_user")]
    bitcoind_password_file: Option<PathBuf>,
    /// Add a gateway, which may create invoices but not pay
    #[arg(long)]
    gateway: bool,
    /// Where Prometheus sends alerts; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    alertmanager: Vec<String>,
    /// Let the signer run before Linux 6.7, where it cannot restrict its own TCP ports
    #[arg(long)]
    allow_old_kernel: bool,
    /// On bitcoin, accept that the loss of this machine's disk closes the channels
    #[arg(long)]
    one_copy: bool,
}

impl Here {
    /// `None` if the description in `out` holds: there are no options, or they are those of the last run.
    pub fn describe(self, out: &Path) -> Result<Option<String>, Failure> {
        if self.network.is_none() {
            return Ok(None);
        }
        let file = out.join(DESCRIPTION);
        let [current, unedited] = [disk::read_optional(&file)?, disk::read_optional(&out.join(UNEDITED))?];
        // An existing node keeps its settings.
        let (earlier, is_new) = (unedited.parse::<Table>().unwrap_or_default(), !out.join("authority/ca.pem").exists());
        let mut keys = self.keys(is_new || earlier.contains_key("version"))?;
        if is_new || find(&earlier, "node.channels").is_some() {
            merge(&mut keys, &toml! { node.channels.accept_without_anchors = false });
        }
        let text =
            format!("# `holdfast init --example` explains the keys. After an edit, run `holdfast init`.\n\n{keys}");
        if !file.exists() || current == unedited {
            Ok(Some(text))
        } else if text.trim() == unedited.trim() {
            Ok(None)
        } else {
            Err(Failure::new(Exit::Usage, format!("these options would replace your edits in {}", file.display()))
                .hint("make the change there, and run `holdfast init` without them"))
        }
    }

    fn keys(self, is_new: bool) -> Result<Table, Failure> {
        let network = self.network.unwrap_or_default();
        let port = rpc_port(&network).map_err(|why| Failure::new(Exit::Usage, why))?;
        let path = |path: PathBuf| std::path::absolute(&path).unwrap_or(path).display().to_string();
        let mut bitcoind = vec![("url", self.bitcoind.unwrap_or(format!("127.0.0.1:{port}")))];
        match (self.bitcoind_cookie, self.bitcoind_user.zip(self.bitcoind_password_file)) {
            (Some(cookie), _) => bitcoind.push(("cookie_file", path(cookie))),
            (_, Some((user, password))) => bitcoind.extend([("user", user), ("password_file", path(password))]),
            _ => {
                return Err(Failure::new(Exit::Usage, "the node needs a login at bitcoind")
                    .hint("pass --bitcoind-cookie FILE, or --bitcoind-user USER and --bitcoind-password-file FILE"));
            }
        }
        let bitcoind: Table = bitcoind.into_iter().map(|(key, value)| (key.to_owned(), Value::from(value))).collect();
        let alertmanagers = self.alertmanager;
        let mut keys = toml! {
            network = network
            signers = ["localhost"]
            replicas = ["localhost"]
            node.bitcoind = bitcoind
        };
        let optional = [
            (is_new, toml! { version = 2 }),
            (is_new, toml! { monitor = "localhost" }),
            (self.gateway, toml! { gateways = ["localhost"] }),
            (!alertmanagers.is_empty(), toml! { alertmanagers = alertmanagers }),
            (self.allow_old_kernel, toml! { signer.confinement.require = false }),
            (self.one_copy, toml! { machine.localhost.node.postgres.copies = "one" }),
        ];
        keys.extend(optional.into_iter().filter(|(is_wanted, _)| *is_wanted).flat_map(|(_, more)| more));
        Ok(keys)
    }
}
