//! Finds misspelt keys and values of the wrong type long before a program starts, by comparing them with the examples in
//! its commented default configuration. Only the program checks ranges, and keys that contradict each other.

use std::{collections::HashMap, net::SocketAddr, slice};

use holdfast_input::value::msat;
use holdfast_proto::roles::OperatorRole;
use toml::{Table, Value};

/// Examples for the keys whose type the default configurations do not show, for removed switches, and for a former
/// spelling.
const MORE_EXAMPLES: &[(&str, &str)] = &[
    ("node.channels.accept_without_anchors", "false"),
    ("node.commits.move_history", "true"),
    ("node.wallet.fund_from_withdrawal_change", "false"),
    ("node.operators.roles", "{ shop = 'read' }"),
    ("signer.daily_orders_sat", "{ shop = 5000000 }"),
    ("signer.confinement.connect_ports", "[1792]"),
    ("signer.rules.splices", "false"),
    ("signer.rules.onchain_max_feerate_sat_per_vb", "1000"),
];

pub fn check(program: &str, settings: &Table) -> Result<(), String> {
    compare(program, settings, &examples(program))
        .map_err(|why| format!("{why}. `holdfast-{program} config` explains each key"))
}

/// An example of each key's value, by the key's whole path.
fn examples(program: &str) -> HashMap<String, Value> {
    let defaults = match program {
        "signer" => include_str!("../../../../../signer/src/config.toml"),
        "node" => include_str!("../../../../config/src/config.toml"),
        "front" => include_str!("../../../../front/src/config.toml"),
        _ => include_str!("../../../../gateway/src/config.toml"),
    };
    let mut all = HashMap::new();
    let mut table = program.to_owned();
    for line in defaults.lines().map(|line| line.trim_start_matches(['#', ' '])) {
        if line.starts_with('[') && line.ends_with(']') && !line.contains(' ') {
            table = format!("{program}.{}", line.trim_matches(['[', ']']));
        } else if let Ok(setting) = line.parse::<Table>() {
            all.extend(setting.into_iter().map(|(key, example)| (format!("{table}.{key}"), example)));
        }
    }
    all.extend(MORE_EXAMPLES.iter().filter_map(|&(path, example)| Some((path.to_owned(), example.parse().ok()?))));
    all
}

fn compare(path: &str, settings: &Table, examples: &HashMap<String, Value>) -> Result<(), String> {
    for (key, value) in settings {
        // Each webhook has the keys of the example.
        let inner = format!("{path}.{}", if path == "gateway.webhooks" { "shop" } else { key });
        if let Some(example) = examples.get(&inner) {
            check_value(path, key, value, example)?;
            continue;
        } else if !examples.keys().any(|known| known.starts_with(&format!("{inner}."))) {
            return Err(format!("[{path}] has no key `{key}`: correct it, or move it above the tables"));
        }
        let tables = if inner == "node.bitcoind" { one_or_many(value) } else { slice::from_ref(value) };
        for table in tables {
            let table = table.as_table().ok_or_else(|| format!("`{key}` in [{path}] must be a table"))?;
            compare(&inner, table, examples)?;
        }
    }
    Ok(())
}

/// The error never quotes the value, which may be a misplaced secret.
fn check_value(path: &str, key: &str, value: &Value, example: &Value) -> Result<(), String> {
    let text = Value::from("");
    let check_items = |items: &[Value]| {
        let example = one_or_many(example).first().unwrap_or(&text);
        let wanted = items.iter().find_map(|item| mismatch(path, key, item, example));
        wanted.map_or(Ok(()), |wanted| Err(format!("each value of `{key}` in [{path}] must be {wanted}")))
    };
    match (value, example) {
        _ if path == "signer.daily_orders_sat" && is_unlimited(value) => Ok(()),
        _ if path.ends_with(".postgres") && matches!(key, "host" | "port") => check_items(one_or_many(value)),
        (Value::Array(items), Value::Array(_)) => check_items(items),
        // The operator names the keys of such a table, and all its values have one type.
        (Value::Table(entries), Value::Table(example)) => {
            let example = example.values().next().unwrap_or(&text);
            entries.iter().try_for_each(|(name, value)| check_value(&format!("{path}.{key}"), name, value, example))
        }
        _ => mismatch(path, key, value, example)
            .map_or(Ok(()), |wanted| Err(format!("`{key}` in [{path}] must be {wanted}"))),
    }
}

/// Describes the type that a single value needs, unless the value has it.
fn mismatch(path: &str, key: &str, value: &Value, example: &Value) -> Option<String> {
    let (fits, wanted) = match example {
        Value::Integer(_) if key.ends_with("_sat") || path.ends_with("_sat") => {
            let meant_msat = value.as_str().and_then(|text| msat(text).ok()).filter(|msat| msat.is_multiple_of(1000));
            let advice = meant_msat.map_or(format!(", such as {example}"), |msat| format!(": write {}", msat / 1000));
            (whole_number(value).is_some(), format!("a whole number of satoshi{advice}"))
        }
        Value::Integer(_) => (whole_number(value).is_some(), format!("a whole number, such as {example}")),
        Value::Float(_) => {
            (matches!(unquoted(value), Value::Float(_) | Value::Integer(_)), format!("a number, such as {example}"))
        }
        Value::Boolean(_) => (unquoted(value).is_bool(), "true or false".into()),
        Value::Array(_) => (false, "a list in square brackets".into()),
        Value::Table(_) => (false, "a table".into()),
        _ if path.starts_with("node.operators") && key != "screeners" => {
            (value.clone().try_into::<OperatorRole>().is_ok(), "one of none, read, invoice, spend and admin".into())
        }
        _ if matches!(key, "listen" | "health_listen") => (
            value.as_str().is_some_and(|text| text.parse::<SocketAddr>().is_ok()),
            format!("an IP address with a port, such as {example}"),
        ),
        _ => (value.is_str(), "text in quotes".into()),
    };
    (!fits).then_some(wanted)
}

/// Whether a cap is the word with which a description waives it. Only `init` reads that word.
pub fn is_unlimited(cap: &Value) -> bool {
    cap.as_str() == Some("unlimited")
}

pub fn whole_number(value: &Value) -> Option<u64> {
    unquoted(value).as_integer()?.try_into().ok()
}

/// The programs take a decimal number or a boolean in quotes too, as templates write them.
pub fn unquoted(value: &Value) -> Value {
    let is_literal =
        |text: &&str| matches!(*text, "true" | "false") || text.chars().all(|c| matches!(c, '0'..='9' | '_' | '.'));
    let literal = value.as_str().map(str::trim).filter(is_literal).and_then(|text| text.parse().ok());
    literal.unwrap_or_else(|| value.clone())
}

pub fn one_or_many(value: &Value) -> &[Value] {
    value.as_array().map_or(slice::from_ref(value), Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(line: &str) -> Result<(), String> {
        let (program, setting) = line.split_once('.').unwrap();
        check(program, &setting.parse().unwrap())
    }

    #[test]
    fn every_example_and_every_other_form_that_the_programs_read_passes() {
        for program in ["signer", "node", "front", "gateway"] {
            for (path, example) in examples(program) {
                assert_eq!(checked(&format!("{path} = {example}")), Ok(()));
            }
        }
        for line in [
            "signer.rules.max_daily_loss_sat = ' 30_000_000'",
            "signer.confinement = { require = 'false', connect_ports = [1792, '2223'] }",
            "signer.guard.postgres.host = 'db'",
            "signer.telemetry.sample_ratio = 1",
            "node.telemetry.sample_ratio = '0.5'",
            "node.postgres = { host = ['a', 'b'], port = [1, '2'] }",
            "node.bitcoind = [{ url = 'a:1' }, { url = 'b:1' }]",
            "node.operators.screeners = ['gateway']",
            "node.alias = '21'",
        ] {
            assert_eq!(checked(line), Ok(()), "{line}");
        }
    }

    #[test]
    fn a_value_of_the_wrong_type_is_refused_with_the_right_one() {
        for (line, says) in [
            ("signer.daily_orders_sat.gateway = '0.07btc'", "satoshi: write 7000000"),
            ("signer.daily_orders_sat.machine_files = ['pin']", "`machine_files` in [signer.daily_orders_sat]"),
            ("signer.daily_orders_sat = 5", "a table"),
            ("signer.rules.max_daily_loss_sat = 0.3", "a whole number of satoshi"),
            ("signer.rules.max_daily_loss_sat = '30,000,000'", "a whole number of satoshi"),
            ("signer.rules.max_daily_loss_sat = -1", "a whole number of satoshi"),
            ("signer.rules = [{ splices = false }]", "a table"),
            ("signer.approvers = 'ann'", "a list"),
            ("signer.approvers = [1]", "text in quotes"),
            ("node.channels.accept_unscreened = 'no'", "true or false"),
            ("node.operators.roles.ann = 'Admin'", "one of none"),
            ("node.postgres.port = [1, 'two']", "a whole number"),
            ("front.peers.listen = 'localhost:9735'", "an IP address"),
            ("gateway.webhooks.mine.topics = 'payment'", "a list"),
        ] {
            assert!(checked(line).is_err_and(|why| why.contains(says)), "{line}: {:?}", checked(line));
        }
    }
}
