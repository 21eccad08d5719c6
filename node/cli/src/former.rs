//! Keeps scripts for release 88b5f24 working: its spellings of commands, and its JSON keys.
//!
//! A command line is translated before it is parsed, so help, completions and the manual show only today's commands.
//! Where a key or a value has another meaning today, today's stands.

use std::{ffi::OsString, ops::Range, time::SystemTime};

use clap::CommandFactory;
use holdfast_proto::{call_digest, node::v1};
use serde_json::{Map, Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{args::Args, help};

/// The commands that have moved.
const MOVED: [(&str, [&str; 2]); 14] = [
    ("cancel", ["invoice", "cancel"]),
    ("channels", ["channel", "list"]),
    ("close", ["channel", "close"]),
    ("connect", ["peer", "connect"]),
    ("describe-graph", ["graph", "show"]),
    ("disconnect", ["peer", "disconnect"]),
    ("find-route", ["graph", "route"]),
    ("forwards", ["forward", "list"]),
    ("handover", ["leader", "handover"]),
    ("keysend", ["payment", "keysend"]),
    ("open", ["channel", "open"]),
    ("peers", ["peer", "list"]),
    ("probe", ["payment", "probe"]),
    ("settle", ["invoice", "settle"]),
];

/// The commands that have kept their names, but not all their keys.
const KEPT: [&str; 9] = ["channel-backup", "decode", "info", "offer", "pay", "payments", "pki", "refund", "wallet"];

/// A key that identifies a kind of object, and that object's keys as `former=today`.
const KEYS: [(&str, &str); 25] = [
    ("attempt_count", "parts=part_count attempts=attempt_count failure=failure_reason"),
    ("color", "channels=channel_count updated_ms=update_time"),
    ("commit_time", "at_ms=commit_time"),
    ("days_left", "not_before_ms=start_time not_after_ms=expire_time valid_now=valid"),
    ("disable_time", "created_ms=create_time expires_ms=expire_time disabled_ms=disable_time"),
    ("explanation", "failure=explanation"),
    ("failed_short_channel_id", "failed_channel=failed_short_channel_id"),
    ("forward_count", "count=forward_count"),
    ("hold_time", "channel=channel_id held_ms=hold_time failure=failure_reason ended_ms=end_time"),
    ("holds_backup", "channels=channel_count"),
    (
        "incoming_channel_id",
        "at_ms=settle_time incoming_channel=incoming_channel_id outgoing_channel=outgoing_channel_id",
    ),
    (
        "min_htlc_msat",
        "is_enabled=enabled htlc_minimum_msat=min_htlc_msat htlc_maximum_msat=max_htlc_msat updated_ms=update_time",
    ),
    ("next_receive_index", "next_receive=next_receive_index next_change=next_change_index"),
    ("node_count", "next=next_page_token"),
    ("payer_note", "failure=failure_reason created_ms=create_time updated_ms=update_time"),
    (
        "pending_htlc_count",
        "is_outbound=initiator is_announced=announced is_usable=usable pending_htlcs=pending_htlc_count",
    ),
    ("phases", "at_ms=elect_time phases_us=phases"),
    ("received_msat", "expires_at_ms=expire_time"),
    ("recovered_sat", "ours_sat=recovered_sat"),
    ("replacement", "is_replacement=replacement"),
    ("reserved", "height=block_height is_change=change is_promised=reserved"),
    ("takeovers", "since_ms=elect_time history=takeovers"),
    ("to_height", "found=txids"),
    (
        "usable_channel_count",
        "is_leader=leading peers=peer_count channels=channel_count usable_channels=usable_channel_count",
    ),
    ("used", "is_change=change is_used=used"),
];

/// The same for the content of `decode`, which was not nested.
const DECODED: &str = "payee=node_id made_ms=create_time expires_ms=expire_time route_hints=route_hint_count \
                       amount_in_currency=currency_amount blinded_paths=path_count";

/// A command line in today's spelling.
pub struct Line {
    words: Vec<OsString>,
    /// The command as it was typed, if that release had it.
    former: Option<String>,
    /// The keys with which `close` repeated its arguments.
    echo: Value,
}

impl Line {
    /// The first of `words` is the program's name.
    pub fn translate(words: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        let words = words.into_iter().map(Into::into).collect();
        let mut line = Self { words, former: None, echo: Value::Null };
        let Some(&at) = line.operands().first() else { return line };
        let typed = line.word(at).to_owned();
        let next = line.operands().get(1).map(|&next| (next, line.word(next).to_owned()));
        let wants_help = line.words.iter().any(|word| word == "--help" || word == "-h");
        let today = match (typed.as_str(), next) {
            ("invoice", Some(_)) if line.creates_invoice(at) => Some(["invoice", "create"]),
            ("leader", None) if !wants_help => Some(["leader", "show"]),
            ("leader", Some((next, status))) if status == "status" => {
                line.words.remove(next);
                Some(["leader", "show"])
            }
            ("policy", Some((_, next))) if !["key", "show", "set", "remove", "help"].contains(&next.as_str()) => {
                Some(["channel", "set-policy"])
            }
            ("payments", Some((_, hash))) if is_hex(&hash, 64) => Some(["payment", "show"]),
            (typed, _) => MOVED.iter().find(|(former, _)| *former == typed).map(|(_, today)| *today),
        };
        match today {
            Some(today) => line.replace(at..at + 1, &today),
            None if KEPT.contains(&typed.as_str()) => {}
            None => return line,
        }
        line.translate_options(&typed);
        Self { former: Some(typed), ..line }
    }

    /// Whether an amount follows `invoice`, and not one of its commands.
    fn creates_invoice(&self, at: usize) -> bool {
        let mut tried = Self { words: self.words.clone(), former: None, echo: Value::Null };
        tried.replace(at..at + 1, &["invoice", "create"]);
        let is_amount = |word: &str| word == "any" || word.starts_with(|c: char| c.is_ascii_digit());
        tried.operands().get(2).is_some_and(|&next| is_amount(tried.word(next)))
    }

    fn translate_options(&mut self, typed: &str) {
        match typed {
            "open" => self.rename("--public", "--announce"),
            "describe-graph" => self.rename("--after", "--page-token"),
            "payments" => self.page_before("ListPayments", &v1::ListPaymentsRequest::default()),
            "offer" => {
                self.page_before("ListOffers", &v1::ListOffersRequest::default());
                let create = self.operands().get(1).copied().filter(|&at| self.word(at) == "create");
                if let Some((create, (words, amount))) = create.zip(self.option("--amount"))
                    && create < words.start
                {
                    self.replace(words, &[]);
                    self.replace(create..create + 1, &["create", &amount]);
                }
            }
            "forwards" => {
                let channel_id = self.option("--channel").map(|(_, id)| id.to_ascii_lowercase()).unwrap_or_default();
                self.page_before("ListForwards", &v1::ListForwardsRequest { channel_id, ..Default::default() });
                // The totals covered all forwards, and not only a day's.
                if self.option("--since").is_none() {
                    self.words.push("--since=1970-01-01".into());
                }
            }
            "close" => {
                let Some(&at) = self.operands().get(2) else { return };
                let force = self.words.iter().any(|word| word == "--force");
                let to = self.option("--to").map(|(_, to)| to);
                self.echo = json!({ "channel": self.word(at), "force": force, "to": to });
            }
            _ => {}
        }
    }

    pub fn parse(&self) -> Result<Args, clap::Error> {
        help::parse(&self.words)
    }

    /// Adds the former keys to the command's answer, if that release had the command.
    pub fn answer(&self, json: &mut Value) {
        let Some(former) = &self.former else { return };
        add_keys(json);
        let Some(object) = json.as_object_mut() else { return };
        add_absent(object, &self.echo);
        if former == "decode" {
            flatten_decoded(object);
        }
    }

    /// The positions of the words that are neither options nor their values.
    fn operands(&self) -> Vec<usize> {
        let program = Args::command();
        let mut commands = vec![&program];
        let mut found = Vec::new();
        let mut positions = 1..self.words.len();
        while let Some(at) = positions.next() {
            let word = self.word(at);
            if !word.starts_with('-') {
                found.push(at);
                commands.extend(commands.last().and_then(|&command| command.find_subcommand(word)));
                continue;
            }
            let is_named = |arg: &&clap::Arg| {
                arg.get_long().is_some_and(|long| word == format!("--{long}"))
                    || arg.get_short().is_some_and(|short| word == format!("-{short}"))
            };
            let option = commands.iter().flat_map(|command| command.get_arguments()).find(is_named);
            if option.is_some_and(|option| option.get_action().takes_values()) {
                positions.next();
            }
        }
        found
    }

    /// The words of an option, and its value.
    fn option(&self, name: &str) -> Option<(Range<usize>, String)> {
        (1..self.words.len()).find_map(|at| match self.word(at).strip_prefix(name)? {
            "" => Some((at..at + 2, self.words.get(at + 1)?.to_str()?.to_owned())),
            rest => Some((at..at + 1, rest.strip_prefix('=')?.to_owned())),
        })
    }

    fn rename(&mut self, former: &str, today: &str) {
        for word in &mut self.words {
            let rest = word.to_str().and_then(|word| word.strip_prefix(former));
            if let Some(rest) = rest.filter(|rest| rest.is_empty() || rest.starts_with('=')) {
                *word = format!("{today}{rest}").into();
            }
        }
    }

    /// Turns `--before SEQUENCE` into the page token that the API gives out for that place in the list.
    fn page_before(&mut self, call: &str, filters: &impl holdfast_proto::Message) {
        if let Some((words, sequence)) = self.option("--before") {
            self.replace(words, &[&format!("--page-token={:.8}.{sequence}", call_digest(call, filters).to_string())]);
        }
    }

    fn replace(&mut self, range: Range<usize>, words: &[&str]) {
        self.words.splice(range, words.iter().map(OsString::from));
    }

    /// Empty if the word is not text, as a file's name may be.
    fn word(&self, at: usize) -> &str {
        self.words[at].to_str().unwrap_or_default()
    }
}

/// Adds the former keys to every object in an answer.
pub fn add_keys(json: &mut Value) {
    let object = match json {
        Value::Array(items) => return items.iter_mut().for_each(add_keys),
        Value::Object(object) => object,
        _ => return,
    };
    object.values_mut().for_each(add_keys);
    for (mark, keys) in KEYS {
        if object.contains_key(mark) {
            copy_keys(object, keys);
        }
    }
    if object.contains_key("pending_htlc_count") {
        let is_ready = object.get("state").is_some_and(|state| state == "ready" || state == "closing");
        object.insert("is_ready".into(), is_ready.into());
    }
    let hops = object.get_mut("hops").and_then(Value::as_array_mut).into_iter().flatten();
    hops.filter_map(Value::as_object_mut).for_each(|hop| copy_keys(hop, "channel=short_channel_id"));
    // An outbound part named its channel by the first hop.
    if object.get("channel").is_some_and(Value::is_null)
        && let Some(first) = object.get("hops").map(|hops| hops[0]["channel"].clone())
    {
        object.insert("channel".into(), first);
    }
}

fn flatten_decoded(object: &mut Map<String, Value>) {
    let kinds = [("invoice", "bolt11"), ("offer", "offer"), ("refund", "refund")];
    let content =
        |(name, kind): (&str, &'static str)| Some((kind, object.get(name).filter(|it| it.is_object())?.clone()));
    let Some((kind, content)) = kinds.into_iter().find_map(content) else { return };
    let expired = moment(&content["expire_time"]).is_some_and(|time| time <= SystemTime::now());
    add_absent(object, &content);
    add_absent(object, &json!({ "type": kind, "expired": expired, "networks": [content["network"]] }));
    copy_keys(object, DECODED);
}

fn copy_keys(object: &mut Map<String, Value>, keys: &str) {
    for (former, today) in keys.split(' ').filter_map(|pair| pair.split_once('=')) {
        let Some(value) = object.get(today) else { continue };
        let value = match former.rsplit('_').next() {
            Some("ms") => in_units(value, 1_000),
            Some("us") => in_units(value, 1_000_000),
            _ => value.clone(),
        };
        object.entry(former).or_insert(value);
    }
}

/// Times and durations were whole numbers.
fn in_units(value: &Value, per_second: i32) -> Value {
    match value {
        Value::Number(seconds) => json!(seconds.as_f64().map(|it| (it * f64::from(per_second)).round() as i64)),
        Value::Object(all) => all.iter().map(|(name, value)| (name.clone(), in_units(value, per_second))).collect(),
        _ => json!(moment(value).map(|it| (it.unix_timestamp_nanos() * i128::from(per_second) / 1_000_000_000) as i64)),
    }
}

fn moment(value: &Value) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(value.as_str()?, &Rfc3339).ok()
}

fn add_absent(object: &mut Map<String, Value>, more: &Value) {
    for (key, value) in more.as_object().into_iter().flatten() {
        object.entry(key).or_insert_with(|| value.clone());
    }
}

fn is_hex(word: &str, digits: usize) -> bool {
    word.len() == digits && word.chars().all(|c| c.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;
    use holdfast_proto::node::{duration, timestamp};

    use super::*;
    use crate::{
        shown,
        testing::{Fake, Trust},
    };

    const NODE: &str = "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619";

    fn words(line: &str) -> Vec<String> {
        let line = format!("holdfast {line}").replace("NODE", NODE).replace("ID", &"ab".repeat(32));
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn former_command_lines_mean_what_todays_do() {
        for (former, today) in [
            ("connect NODE@host:1", "peer connect NODE@host:1"),
            ("disconnect NODE", "peer disconnect NODE"),
            ("-e open:1 --config close --json peers", "-e open:1 --config close --json peer list"),
            ("open NODE 9sat --public --push 1sat", "channel open NODE 9sat --announce --push 1sat"),
            ("close --force -y ID", "channel close --force -y ID"),
            ("policy ID --cltv-delta 80", "channel set-policy ID --cltv-delta 80"),
            ("channels --timeout=5s", "channel list --timeout=5s"),
            ("describe-graph --after node:02", "graph show --page-token node:02"),
            ("describe-graph --after=node:02", "graph show --page-token=node:02"),
            ("find-route NODE 5sat --max-hops 3", "graph route NODE 5sat --max-hops 3"),
            ("invoice 5sat list --hold", "invoice create 5sat list --hold"),
            ("invoice --label list --expiry 5m any", "invoice create --label list --expiry 5m any"),
            ("settle --preimage -", "invoice settle --preimage -"),
            ("cancel ID", "invoice cancel ID"),
            ("keysend NODE 5sat --wait 1s", "payment keysend NODE 5sat --wait 1s"),
            ("probe NODE 5sat", "payment probe NODE 5sat"),
            ("forwards", "forward list --since=1970-01-01"),
            ("forwards --since 2026-01-31", "forward list --since 2026-01-31"),
            ("leader", "leader show"),
            ("leader --json status", "leader show --json"),
            ("handover", "leader handover"),
            ("payments ID", "payment show ID"),
            ("offer create tea --amount 5sat", "offer create 5sat tea"),
        ] {
            let line = Line::translate(words(former));
            let parsed = line.parse().unwrap_or_else(|error| panic!("{former}: {error}"));
            let expected = Args::try_parse_from(words(today)).unwrap();
            assert_eq!(format!("{parsed:?}"), format!("{expected:?}"), "{former}");
        }
    }

    #[test]
    fn todays_command_lines_stay_as_they_are() {
        for today in [
            "invoice list --label 5sat",
            "invoice --timeout 5s list",
            "invoice create 5sat open",
            "leader handover",
            "leader --help",
            "payments --label ID",
            "pay lnbc1x --amount 5sat",
            "wallet label bcrt1qx peers",
            "--help",
        ] {
            let same: Vec<OsString> = words(today).into_iter().map(Into::into).collect();
            assert_eq!(Line::translate(words(today)).words, same);
        }
        assert!(MOVED.iter().all(|(former, _)| Args::command().find_subcommand(former).is_none()));
    }

    /// The tests of upgrades compare the other answers with those that the release itself gave.
    #[test]
    fn answers_have_their_former_keys() {
        let check = |line: &str, mut json: Value, expected: Value| {
            Line::translate(words(line)).answer(&mut json);
            for (pointer, value) in expected.as_object().unwrap() {
                assert_eq!(json.pointer(pointer), Some(value), "{line}: {pointer} in {json}");
            }
        };
        let time = Some(timestamp(1_700_000_000_123));
        let forward = v1::Forward { settle_time: time, incoming_channel_id: "in".into(), ..Default::default() };
        check(
            "forwards",
            json!({ "forwards": [shown::json(&forward)] }),
            json!({ "/forwards/0/at_ms": 1_700_000_000_123_i64, "/forwards/0/incoming_channel": "in" }),
        );
        let hops = vec![v1::PaymentHop { short_channel_id: "1x2x3".into(), ..Default::default() }];
        let probe = v1::ProbeResponse { part_count: 2, attempt_count: 3, hops, ..Default::default() };
        check(
            "probe NODE 5sat",
            shown::json(&probe),
            json!({ "/parts": 2, "/attempts": 3, "/failure": null, "/failed_channel": null, "/hops/0/channel": "1x2x3" }),
        );
        let policy_1 = Some(v1::GraphPolicy { enabled: true, max_htlc_msat: 7, ..Default::default() });
        let graph = v1::DescribeGraphResponse {
            nodes: vec![v1::GraphNode { channel_count: 4, ..Default::default() }],
            channels: vec![v1::GraphChannel { policy_1, ..Default::default() }],
            next_page_token: "more".into(),
            ..Default::default()
        };
        check(
            "describe-graph",
            shown::json(&graph),
            json!({
                "/next": "more", "/nodes/0/channels": 4, "/nodes/0/updated_ms": null,
                "/channels/0/policy_1/is_enabled": true, "/channels/0/policy_1/htlc_maximum_msat": 7,
            }),
        );
        let phases = [("lock".to_owned(), duration(Duration::from_micros(1500)))].into();
        let takeovers = vec![v1::Takeover { phases, ..Default::default() }];
        let leader = shown::json(&v1::GetLeaderResponse { takeovers, ..Default::default() });
        check("leader", leader.clone(), json!({ "/history/0/phases_us/lock": 1500 }));
        check("leader show", leader.clone(), json!({ "": leader }));
    }

    #[tokio::test]
    async fn a_user_channel_id_names_its_channel() {
        let channel =
            v1::Channel { channel_id: "cd".repeat(32), user_channel_id: "ef".repeat(16), ..Default::default() };
        let list = v1::ListChannelsResponse { channels: vec![channel.clone()], ..Default::default() };
        let (trust, fake) = (Trust::new(), Fake::leading().answers("list_channels", &list));
        let asked = fake.asked.clone();
        let (endpoint, _stop) = trust.start(fake).await;
        let (config, id) = (trust.settings(&[&endpoint]), "ef".repeat(16));
        let line = Line::translate(["holdfast", "--config", &config, "close", "--fee-rate", "2", &id]);
        let mut output = crate::run(line.parse().unwrap()).await.unwrap();
        assert_eq!(asked.take::<v1::CloseChannelRequest>().1.channel_id, channel.channel_id);
        assert_eq!(asked.take::<v1::GetInfoRequest>().0, "get_info", "for the order of the fee");
        line.answer(&mut output.json);
        assert_eq!((&output.json["channel"], &output.json["force"]), (&json!(id), &json!(false)));
    }
}
