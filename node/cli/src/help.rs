//! Helps a newcomer to find a command: `--help` lists them in groups, and a command of lncli gets a hint.

use std::ffi::OsString;

use clap::{
    Command, CommandFactory, FromArgMatches,
    error::{ContextKind, ContextValue},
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
    ("walletbalance channelbalance", "balance"),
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
    ("listchannels pendingchannels", "channel list"),
    ("closedchannels", "channel list --closed"),
    ("getchaninfo", "channel show"),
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
    ("fwdinghistory feereport", "forward list"),
    ("describegraph getnodeinfo getnetworkinfo", "graph show"),
    ("queryroutes", "graph route"),
    ("signmessage", "sign-message"),
    ("exportchanbackup", "channel-backup export"),
    ("restorechanbackup", "channel-backup recover"),
];

/// Parses a command line, whose first word is the program's name.
pub fn parse(words: &[OsString]) -> Result<Args, clap::Error> {
    let matches = grouped(Args::command()).try_get_matches_from(words).map_err(with_hint)?;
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

fn with_hint(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let ours = match LNCLI.iter().find(|(theirs, _)| theirs.split(' ').any(|name| name == typed)) {
        Some((_, ours)) => format!("holdfast {ours}"),
        None if typed == "bakemacaroon" => "holdfast-gateway token new".to_owned(),
        None => return error,
    };
    let hint = format!("for lncli's `{typed}`, use `{ours}`");
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    error
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;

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
}
