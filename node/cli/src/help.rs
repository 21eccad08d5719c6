//! Helps a newcomer to find a command: `--help` lists them in groups, and a command of lncli gets a hint.

use std::ffi::OsString;

use clap::{
    Command, CommandFactory, FromArgMatches,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::args::Args;

const GROUPS: [(&str, &str); 6] = [
    ("Every day", "info balance pay invoice payments address wallet channel peer doctor"),
    ("Payments and channels", "payment offer refund decode funding forward graph ledger watch sign-message"),
    ("Limits and approvals", "signer order policy sealed"),
    ("Failover", "leader front drill quarantine"),
    ("Backup and recovery", "channel-backup recover database"),
    ("Setup", "init pki completions man"),
];

/// Commands of lncli, and ours for the same task. They are only hints, because the arguments differ.
const LNCLI: &[(&str, &str)] = &[
    ("getinfo version", "info"),
    ("state getdebuginfo", "doctor"),
    ("walletbalance channelbalance pendingsweeps", "balance"),
    ("newaddress", "address"),
    ("sendcoins", "wallet send"),
    ("sendmany", "wallet send-many"),
    ("estimatefee", "wallet quote"),
    ("listunspent", "wallet utxos"),
    ("listchaintxns", "wallet transactions"),
    ("bumpfee", "wallet bump"),
    ("labeltx", "wallet label"),
    ("listpeers", "peer list"),
    ("openchannel", "channel open"),
    ("batchopenchannel", "funding open"),
    ("closechannel closeallchannels", "channel close"),
    ("listchannels", "channel list"),
    ("closedchannels", "channel list --closed"),
    ("updatechanpolicy", "channel set-policy"),
    ("addinvoice", "invoice create"),
    ("addholdinvoice", "invoice create --hold"),
    ("lookupinvoice", "invoice show"),
    ("listinvoices", "invoice list"),
    ("settleinvoice", "invoice settle"),
    ("cancelinvoice", "invoice cancel"),
    ("decodepayreq", "decode"),
    ("payinvoice sendpayment", "pay"),
    ("listpayments", "payments"),
    ("trackpayment", "payment show"),
    ("estimateroutefee", "payment quote"),
    ("fwdinghistory", "forward list"),
    ("describegraph getnodeinfo getnetworkinfo", "graph show"),
    ("queryroutes", "graph route"),
    ("signmessage", "sign-message"),
    ("exportchanbackup", "channel-backup export"),
    ("restorechanbackup", "channel-backup recover"),
];

/// Commands and options for which no single one of ours does the same. Clap would suggest one that only looks alike.
const ADVICE: &[(&str, &str)] = &[
    ("create", "`holdfast init` sets up a node, and `holdfast-signer init` makes its seed"),
    ("unlock", "a signer unlocks its seed when it starts: check it with `holdfast signer status`"),
    ("changepassword", "use `holdfast-signer change-secret`"),
    ("stop", "`systemctl stop holdfast-node` stops one replica, and `holdfast signer pause` stops the node's payments"),
    ("send", "use `holdfast pay` over Lightning, or `holdfast wallet send` on chain"),
    ("bakemacaroon", "use `holdfast-gateway token new`"),
    ("verifymessage", "run lncli's command against a gateway"),
    ("feereport", "`holdfast channel show` has a channel's rates, and `holdfast forward list` what they have earned"),
    ("getchaninfo", "use `holdfast channel show` for your own channel, or `holdfast graph show` for any public one"),
    (
        "pendingchannels",
        "`holdfast channel list` has those that are opening, and `holdfast balance` what closes still hold",
    ),
    (
        "abandonchannel",
        "the node forgets no channel: use `holdfast channel close`, or `holdfast funding cancel` if it is unfunded",
    ),
    (
        "--chan_point --chan_id --node_key --pub_key --local_amt --addr --pay_req --rhash --memo",
        "give the value without this option, in the place that `--help` shows",
    ),
    (
        "--private",
        "leave it out: channels are private unless you add `--announce`, and invoices get route hints by themselves",
    ),
    ("--network", "leave it out: the node knows its network, and `--config` chooses another node"),
    ("--sat_per_vbyte", "use `--fee-rate`"),
    ("--conf_target", "give `--fee-rate` the rate that `holdfast wallet quote --blocks 6` prints for your target"),
    ("--funding_txid --output_index", "name the channel by its funding outpoint, as TXID:INDEX"),
    ("--amt", "give the amount with its unit, such as 1000sat, in the place that `--help` shows"),
    ("--fee_rate --fee_rate_ppm", "use `--fee-ppm` for a channel, or `--fee-rate` for a transaction"),
    ("--base_fee_msat", "use `--base-fee`"),
    ("--time_lock_delta", "use `--cltv-delta`"),
    ("--fee_limit", "use `--max-fee`"),
];

/// Parses a command line, whose first word is the program's name.
pub fn parse(words: &[OsString]) -> Result<Args, clap::Error> {
    let matches = grouped(Args::command()).try_get_matches_from(words).map_err(|error| with_hint(error, words))?;
    Args::from_arg_matches(&matches)
}

/// Clap has only one heading for commands, so this writes their list into its template.
fn grouped(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in names.split(' ').filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {:16}{about}\n", command.get_name());
        }
    }
    program.help_template(format!("{template}\n{header}Options:{header:#}\n{{options}}"))
}

fn with_hint(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let typed = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    let Some(ContextValue::String(typed)) = typed else { return error };
    // In `holdfast channel create`, `create` does not mean lncli's command.
    let program = Args::command();
    let is_nested = !typed.starts_with('-')
        && words
            .iter()
            .skip(1)
            .take_while(|word| *word != typed.as_str())
            .any(|word| program.find_subcommand(word).is_some());
    let matches = |(theirs, _): &&(&str, &str)| theirs.split(' ').any(|name| name == typed);
    let hint = match (LNCLI.iter().find(matches), ADVICE.iter().find(matches)) {
        (Some((_, ours)), _) => format!("for lncli's `{typed}`, use `holdfast {ours}`"),
        (None, Some((_, advice))) if !is_nested => (*advice).to_owned(),
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(line: &str) -> clap::Error {
        let words: Vec<_> = format!("holdfast {line}").split(' ').map(OsString::from).collect();
        parse(&words).unwrap_err()
    }

    #[test]
    fn the_help_has_each_command_once_and_the_daily_ones_first() {
        let help = answer("--help").to_string();
        for command in Args::command().get_subcommands() {
            assert_eq!(help.matches(&format!("\n  {} ", command.get_name())).count(), 1, "{command}: {help}");
        }
        let places = ["Every day:", "\n  pay ", "Setup:", "--endpoint"].map(|part| help.find(part).unwrap());
        assert!(places.is_sorted(), "{help}");
    }

    #[test]
    fn a_command_of_lncli_fails_with_the_name_of_one_that_exists() {
        for (theirs, ours) in LNCLI {
            assert_eq!(answer(&format!("{ours} --help")).kind(), ErrorKind::DisplayHelp, "{ours}");
            for error in theirs.split(' ').map(|name| answer(&format!("{name} --amt 5"))) {
                assert!(error.use_stderr() && error.to_string().contains(&format!("`holdfast {ours}`")), "{error}");
            }
        }
        assert!(answer("wallet bumpfee").to_string().contains("`holdfast wallet bump`"));
    }

    #[test]
    fn advice_replaces_a_name_that_only_looks_alike_and_names_commands_that_exist() {
        for (theirs, advice) in ADVICE {
            for name in theirs.split(' ') {
                let command = if name.starts_with('-') { "channel open " } else { "" };
                let text = answer(&format!("{command}{name} 5")).to_string();
                assert!(text.contains(advice) && text.matches("tip:").count() == 1, "{text}");
            }
            for ours in advice.split('`').filter_map(|quoted| quoted.strip_prefix("holdfast ")) {
                assert_eq!(answer(&format!("{ours} --help")).kind(), ErrorKind::DisplayHelp, "{ours}");
            }
        }
        assert!(!answer("channel create").to_string().contains("holdfast init"));
    }
}
