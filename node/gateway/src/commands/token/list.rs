//! `holdfast-gateway token list`.

use std::{
    collections::{BTreeMap, HashSet},
    io::{self, Write},
};

use holdfast_client::{Node, v1};
use holdfast_ops::exit::Exit;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::LEADER_TIMEOUT;
use crate::{
    commands::{ConfigFile, Failure, block_on, replicas, wrong_config},
    token::{
        TokenKey,
        list::{self, Expiry, Rights},
        revoked,
    },
};

const HEADINGS: [&str; 7] = ["ID", "STATE", "ROLE", "SCOPE", "MAX-PAYMENT", "MAX-DAILY", "EXPIRES"];

/// Returns what to print.
pub fn run(file: &ConfigFile) -> Result<String, Failure> {
    let config = file.load()?;
    let key = TokenKey::load(&config.api.token_key).map_err(wrong_config)?;
    let mut revoked = revoked::load(&revoked::folder(&config.api.token_key)).map_err(wrong_config)?;
    let node = Node::new(replicas(&config)?, LEADER_TIMEOUT);
    let unread = |why: String| (Exit::Unavailable, format!("cannot read the list: {why}"));
    let listed = block_on(async {
        let request = v1::ListRevokedTokensRequest::default();
        let answer = node.call(&request, |mut client, q| async move { client.list_revoked_tokens(q).await }).await;
        revoked.extend(answer.map_err(|failure| unread(failure.to_string()))?.token_ids);
        list::read(&node, &key).await.map_err(unread)
    })?;
    let _ = writeln!(
        io::stderr(),
        "a valid macaroon may be missing until a client uses it, for example after an upgrade or a restore"
    );
    Ok(table(&listed, &revoked, OffsetDateTime::now_utc().unix_timestamp()))
}

fn table(listed: &BTreeMap<String, Rights>, revoked: &HashSet<String>, now_s: i64) -> String {
    let mut rows = vec![HEADINGS.map(String::from)];
    rows.extend(listed.iter().map(|(id, rights)| cells(id, rights, revoked.contains(id), now_s)));
    let widths: [usize; 7] = std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let mut text = String::new();
    for row in &rows {
        let padded: Vec<_> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        text += padded.join("  ").trim_end();
        text.push('\n');
    }
    text
}

fn cells(id: &str, rights: &Rights, is_revoked: bool, now_s: i64) -> [String; 7] {
    let state = match rights.expiry {
        _ if is_revoked => "revoked",
        Expiry::At(at) if at <= now_s => "expired",
        _ => "valid",
    };
    let limit = |msat: Option<u64>| match msat {
        None => "-".to_owned(),
        Some(msat) if msat.is_multiple_of(1000) => format!("{}sat", msat / 1000),
        Some(msat) => format!("{msat}msat"),
    };
    let expires = match rights.expiry {
        Expiry::Unknown => None,
        Expiry::At(at) => OffsetDateTime::from_unix_timestamp(at).ok().and_then(|time| time.format(&Rfc3339).ok()),
        Expiry::Never => Some("never".to_owned()),
    };
    [
        id.to_owned(),
        state.to_owned(),
        rights.role.to_string(),
        rights.scope.as_deref().unwrap_or("-").to_owned(),
        limit(rights.payment_limit_msat),
        limit(rights.daily_limit_msat),
        expires.unwrap_or_else(|| "unknown".to_owned()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::testing::shop;

    #[test]
    fn each_macaroon_has_a_line_with_its_state_and_its_rights() {
        let shop = Rights { daily_limit_msat: Some(9000), ..Rights::issued(&shop()) };
        let listed = [("a", Expiry::At(60)), ("b", Expiry::Never), ("c", Expiry::Unknown)]
            .map(|(id, expiry)| (id.to_owned(), Rights { expiry, ..shop.clone() }));
        assert_eq!(
            table(&BTreeMap::from(listed), &HashSet::from(["b".to_owned()]), 60),
            "ID  STATE    ROLE   SCOPE  MAX-PAYMENT  MAX-DAILY  EXPIRES\n\
             a   expired  spend  shop   5msat        9sat       1970-01-01T00:01:00Z\n\
             b   revoked  spend  shop   5msat        9sat       never\n\
             c   valid    spend  shop   5msat        9sat       unknown\n"
        );
    }
}
