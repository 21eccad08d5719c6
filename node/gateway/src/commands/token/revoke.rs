//! `holdfast-gateway token revoke`. It always revokes, but succeeds only if a macaroon with that id is known to exist.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, IsTerminal, Read},
    path::PathBuf,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use holdfast_client::{Node, v1};
use holdfast_input::file;
use holdfast_ops::exit::Exit;
use zeroize::Zeroizing;

use super::LEADER_TIMEOUT;
use crate::{
    commands::{ConfigFile, Failure, block_on, replicas, wrong_config},
    token::{TokenKey, id, list, revoked},
};

#[derive(clap::Args)]
pub struct Revoke {
    #[command(flatten)]
    configuration: ConfigFile,
    /// The macaroon's id, as `token list` and the gateway's log show it [default: read the macaroon itself from stdin]
    #[arg(value_parser = id::parse)]
    id: Option<String>,
    /// Revoke the macaroon in this file, which may have any form that `token new` prints
    #[arg(long, value_name = "FILE", conflicts_with = "id")]
    file: Option<PathBuf>,
}

impl Revoke {
    /// Returns what to print.
    pub fn run(self) -> Result<String, Failure> {
        let config = self.configuration.load()?;
        // An id is revoked even if the key cannot be read.
        let key = || TokenKey::load(&config.api.token_key).map_err(wrong_config);
        let id = match &self.id {
            Some(id) => id.clone(),
            None => id_in(&self.read_macaroon()?, &key()?)?,
        };
        // The copy comes first, because a compromised replica can delay the call, or confirm it and store nothing.
        let folder = revoked::folder(&config.api.token_key);
        let extent = match revoked::add(&folder, &id) {
            Ok(()) => "is revoked only on this machine",
            Err(error) => {
                eprintln!(
                    "cannot keep a copy in {}: {error}: revoke the macaroon again if you restore the database, \
                     and replace api.token_key if a replica may be compromised",
                    folder.display()
                );
                "may still be valid"
            }
        };
        let unfinished = |why: String| format!("{id} {extent}: {why}: try again");
        let node = Node::new(replicas(&config).map_err(|(exit, why)| (exit, unfinished(why)))?, LEADER_TIMEOUT);
        block_on(async {
            let request = v1::RevokeTokenRequest { token_id: id.clone() };
            let answer = node.call(&request, |mut client, q| async move { client.revoke_token(q).await }).await;
            answer.map_err(|failure| (Exit::Unavailable, unfinished(failure.to_string())))?;
            if self.id.is_some() {
                must_be_listed(&node, &key()?, &id).await?;
            }
            Ok(format!("revoked {id}\n"))
        })
    }

    fn read_macaroon(&self) -> Result<Zeroizing<Vec<u8>>, Failure> {
        if let Some(path) = &self.file {
            let bytes = File::open(path).and_then(|mut opened| read(&mut opened));
            return bytes.map_err(|error| (Exit::NoInput, format!("cannot read {}: {error}", path.display())));
        }
        if io::stdin().is_terminal() {
            eprintln!("paste the macaroon, and then press Enter and Ctrl-D");
        }
        match read(&mut io::stdin()) {
            Ok(bytes) if !bytes.trim_ascii().is_empty() => Ok(bytes),
            Ok(_) => Err((Exit::Usage, "nothing is revoked: pass an id, --file, or the macaroon on stdin".into())),
            Err(error) => Err((Exit::NoInput, format!("cannot read stdin: {error}"))),
        }
    }
}

/// Refuses a long input, because its unread rest could have the macaroon that must be revoked.
fn read(source: &mut dyn Read) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(file::SECRET + 1));
    if source.take(file::SECRET as u64 + 1).read_to_end(&mut bytes)? > file::SECRET {
        return Err(io::Error::other("it is larger than 64 KiB, so nothing is revoked: pass only the macaroon"));
    }
    Ok(bytes)
}

/// Returns the id of the one macaroon in `input`: in bytes, or as a word in hex or Base64 among a client's settings.
fn id_in(input: &[u8], key: &TokenKey) -> Result<String, Failure> {
    let text = file::lossy(input).unwrap_or_default();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_');
    let decoded = words.flat_map(|word| [hex::decode(word).ok(), BASE64_URL_SAFE_NO_PAD.decode(word).ok()]).flatten();
    let mut ids: BTreeSet<String> = decoded.map(Zeroizing::new).filter_map(|bytes| key.id_of(&bytes)).collect();
    ids.extend(key.id_of(input));
    let why = match Vec::from_iter(ids).as_slice() {
        [id] => return Ok(id.clone()),
        [] => "the input has no macaroon of this api.token_key: pass all of it, at a gateway of its node".to_owned(),
        several => format!("the input has several macaroons: pass one of the ids {}", several.join(", ")),
    };
    Err((Exit::Data, format!("nothing is revoked, because {why}")))
}

/// Fails unless the list has the id, because the revocation of a mistyped one stops nobody.
async fn must_be_listed(node: &Node, key: &TokenKey, id: &str) -> Result<(), Failure> {
    let remedy = "To be sure, revoke the macaroon itself, with --file";
    let listed = list::read(node, key).await.map_err(|why| {
        (Exit::Unavailable, format!("{id} is revoked, but no list confirms that id: {why}. {remedy}"))
    })?;
    if listed.contains_key(id) {
        return Ok(());
    }
    let similar = id::similar(id, listed.keys().map(String::as_str));
    let guess = if similar.is_empty() { String::new() } else { format!(" Did you mean {}?", similar.join(" or ")) };
    let why = format!("{id} is revoked, but no listed macaroon has that id, so yours may still work.{guess} {remedy}");
    Err((Exit::Data, why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::{
        Token,
        testing::{key, narrowed, shop},
    };

    #[test]
    fn a_macaroon_is_found_in_each_form_that_clients_keep() {
        let text = key(1).issue(&shop()).unwrap().to_string();
        let bytes = hex::decode(&text).unwrap();
        for form in [
            format!("{text}\n").into_bytes(),
            format!("type=lnd-rest;server=https://a:1/;macaroon={text};certthumbprint=5fce").into_bytes(),
            format!("LND_REST_CERT=\"tls.cert\"\nLND_REST_MACAROON={text}\n").into_bytes(),
            format!("header = \"Authorization: Bearer {text}\"\n").into_bytes(),
            format!("lndconnect://a:1?cert=MIIB&macaroon={}", BASE64_URL_SAFE_NO_PAD.encode(&bytes)).into_bytes(),
            narrowed(&text, "ipaddr 10.0.0.1").into_bytes(),
            bytes,
        ] {
            assert_eq!(id_in(&form, &key(1)).unwrap(), "shop-1");
            assert_eq!(id_in(&form, &key(2)).unwrap_err().0, Exit::Data);
        }
    }

    #[test]
    fn an_input_is_read_whole_or_refused() {
        let length = |bytes| read(&mut io::repeat(b'#').take(bytes)).map(|read| read.len()).ok();
        assert_eq!([65_536, 65_537].map(length), [Some(65_536), None]);
    }

    #[test]
    fn a_part_of_a_macaroon_or_two_whole_ones_revoke_nothing() {
        let [one, other] = [shop(), Token { id: "mint-2".into(), ..shop() }].map(|it| key(1).issue(&it).unwrap());
        assert!(id_in(&one.as_bytes()[..one.len() - 2], &key(1)).is_err());
        let (_, why) = id_in(format!("{} {}", *one, *other).as_bytes(), &key(1)).unwrap_err();
        assert!(why.ends_with("mint-2, shop-1"), "{why}");
    }
}
