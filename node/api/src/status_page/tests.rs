//! What the page shows for a snapshot.

use std::time::UNIX_EPOCH;

use super::*;
use crate::snapshot::tests::leading;

fn shown(snapshot: &Snapshot) -> String {
    Page::of(snapshot).render().unwrap()
}

#[test]
fn it_shows_waiting_withdrawals_the_names_of_peers_and_a_standbys_books() {
    let mut s = snapshot::tests::leading();
    s.peers = Some(vec![v1::Peer { node_id: "02".repeat(33), alias: "<shop>".into(), ..Default::default() }]);
    s.waiting = [300, 21].map(|amount_sat| v1::Withdrawal { amount_sat, ..Default::default() }).into();
    s.books = Some(snapshot::Books { wallet_msat: 7_000, channels_msat: 900_000 });
    let html = Page::of(&s).render().unwrap();
    for shown in ["that wait</dt><dd>321 ", "in the ledger</dt><dd>907 ", ";shop&"] {
        assert!(html.contains(shown), "{shown}: {html}");
    }
}

#[test]
fn untrusted_text_is_escaped() {
    let mut snapshot = leading();
    if let Some(info) = &mut snapshot.info {
        info.alias = "<script>alert(1)</script>".into();
    }
    snapshot.away = vec!["signer: <b>".into()];
    snapshot.leader = Err("\"postgres\" & <i>friends</i>".into());
    let html = shown(&snapshot);
    assert!(html.contains("&#60;script&#62;alert(1)&#60;/script&#62;"), "{html}");
    assert!(html.contains("&#34;postgres&#34; &#38; &#60;i&#62;friends&#60;/i&#62;"), "{html}");
    for markup in ["<script", "<b>", "<i>", "style=", "onload", "http://", "https://"] {
        assert!(!html.contains(markup), "{markup}: {html}");
    }
}

#[test]
fn each_part_is_shown_with_its_state_and_each_signer_with_its_custody() {
    let mut s = leading();
    let part = |name: &str, away: Option<&str>| snapshot::Part {
        name: name.into(),
        away: away.map(str::to_owned),
        took: None,
    };
    s.watched.signers = vec![part("one", None), part("two", Some("refused"))];
    s.watched.custody.insert("one".into(), Custody { backend: "pkcs11".into(), has_node_key: true });
    s.watched.custody.insert("two".into(), Custody { backend: "aws-kms".into(), has_node_key: false });
    s.watched.custody.insert("three".into(), Custody { backend: "vault".into(), has_node_key: false });
    s.watched.other_replicas = vec![Member::new("b", MemberState::Standby, "")];
    s.watched.fronts = vec![Member::new("edge", MemberState::CutOff, "")];
    s.watched.databases = vec![Member::new("db", MemberState::Primary, "")];
    s.watched.bitcoinds =
        vec![snapshot::BitcoindPart { part: part("core", None), height: Some(9), pruned_below: None }];
    let html = shown(&s).replace("</b><span>", " ").replace("<small>", "");
    let (first_screen, _) = html.split_once("<h2>Doctor").unwrap();
    for text in [
        ">leader ",
        "standby b",
        "up one pkcs11",
        "down two aws-kms, refused",
        "cut off edge",
        "primary db",
        "up core block 9",
        "node key stays in a PKCS#11 token",
        "unlocked by AWS KMS",
        "unlocked by Vault",
    ] {
        assert!(first_screen.contains(text), "{text}: {first_screen}");
    }

    s.watched.paused_by = Some("alice".into());
    s.watched.parts[2].away = Some("no fee estimates".into());
    for text in ["paused</b><span>one", "paused by alice", "no fee estimates"] {
        assert!(shown(&s).contains(text) && !html.contains(text), "{text}");
    }
}

#[test]
fn the_page_begins_with_health_findings_money_and_limits() {
    let (mut snapshot, mut limits) = (leading(), snapshot::SignerLimits::default());
    assert!(shown(&snapshot).contains("no signer reports them"));
    snapshot.watched.limits = Some(limits);
    let html = shown(&snapshot);
    let places =
        ["<h2>Health", "<h2>Doctor", "<h2>Balance", "<h2>Limits", "<dt>term"].map(|part| html.find(part).unwrap());
    assert!(places.is_sorted(), "{html}");

    (limits.loss.bound_sat, limits.loss.lost_today_sat, limits.loss.at_risk_sat) = (Some(900), 20, 300);
    snapshot.watched.limits = Some(limits);
    let html = shown(&snapshot);
    assert!(html.contains("daily loss limit</dt><dd>900 ") && html.contains("in use</dt><dd>320 "), "{html}");

    limits.loss.closing_cost_sat = Some(50);
    limits.loss.worst_day_sat = 950;
    snapshot.watched.limits = Some(limits);
    snapshot.watched.on_top_of_worst_day = "the orders of ann".into();
    for part in [
        "with closes and those limits</dt><dd>950 ",
        "closing cost</dt><dd>50 ",
        "come the orders of ann",
        "assume a working defence",
    ] {
        assert!(shown(&snapshot).contains(part), "{part}");
    }
}

#[test]
fn each_limit_and_each_rehearsal_has_a_row() {
    let mut snapshot = leading();
    let (name, renews, set_by) = ("onchain-fees".into(), "at midnight".into(), "rules.onchain_daily_fee_sat".into());
    snapshot.watched.each_limit = vec![signer::v1::Limit { name, limit_sat: 900, used_sat: 450, renews, set_by }];
    let custody = v1::Rehearsal { name: "custody".into(), problem: "no token".into(), ..Default::default() };
    let standby = v1::Rehearsal { name: "standby".into(), success_time: Some(UNIX_EPOCH.into()), ..Default::default() };
    snapshot.watched.rehearsals = vec![custody, standby];
    let html = shown(&snapshot);
    let row = |name: &str| html.split("<tr>").find(|row| row.starts_with(&format!("<td>{name}<"))).unwrap();
    for (name, cells) in [
        ("onchain-fees", ["450 of 900", "at midnight", "rules.onchain_daily_fee_sat"]),
        ("custody", ["not since its start", "no token", "bad"]),
        ("standby", ["1970-01-01 00:00:00 UTC", "good", "passed"]),
    ] {
        assert!(cells.iter().all(|cell| row(name).contains(cell)), "{}", row(name));
    }
}

#[test]
fn nothing_can_be_sent_without_a_signer_and_the_total_stays() {
    let mut snapshot = leading();
    let (lightning_sat, closing_sat, lightning_outbound_msat) = (700, 20, 600_000);
    snapshot.balance =
        Some(v1::GetBalanceResponse { lightning_sat, closing_sat, lightning_outbound_msat, ..Default::default() });
    let cards = |s: &Snapshot| {
        let all = Page::of(s).balance;
        ["total", "can send"].map(|name| all.iter().find(|card| card.name == name).unwrap().value.clone())
    };
    assert_eq!(cards(&snapshot), ["720", "600"]);
    snapshot.watched.parts[1].away = Some("no answer".into());
    assert_eq!(cards(&snapshot), ["720", "0"]);
}

#[test]
fn rows_say_what_they_wait_for_and_why_they_failed() {
    let (direction, status) = (v1::PaymentDirection::Inbound.into(), v1::PaymentStatus::Pending.into());
    let unpaid = v1::Payment { direction, status, ..Default::default() };
    let expired = v1::Payment { expired: true, ..unpaid.clone() };
    let leaving = v1::Payment { direction: v1::PaymentDirection::Outbound.into(), ..unpaid.clone() };
    assert_eq!(
        [&unpaid, &expired, &leaving].map(|it| Payment::of(it).status),
        ["unpaid invoice", "expired invoice", "pending"]
    );
    let (failure_reason, obstacle) = (v1::FailureReason::NoRoute.into(), v1::Obstacle::Balance.into());
    assert_eq!(Payment::of(&v1::Payment { failure_reason, obstacle, ..leaving }).why, "balance");

    let mut snapshot = leading();
    snapshot.closing =
        vec![v1::Channel { state: v1::ChannelState::Closed.into(), closing_sat: 20, ..Default::default() }];
    assert!(shown(&snapshot).contains("closing, 20 sat to come"));
}

#[test]
fn old_figures_are_marked_as_old() {
    let mut snapshot = leading();
    assert!(!shown(&snapshot).contains("does not answer"));
    snapshot.at = UNIX_EPOCH;
    let old = "The node does not answer: its figures are as of 1970-01-01 00:00:00 UTC.";
    assert!(shown(&snapshot).contains(old), "{}", shown(&snapshot));
}

#[test]
fn a_stopped_channel_is_not_blamed_on_its_peer() {
    let offline = v1::Channel { state: v1::ChannelState::Ready.into(), ..Default::default() };
    let stopped = v1::Channel { refusal: "refused by rule loss-bound".into(), ..offline.clone() };
    assert_eq!(
        [&offline, &stopped].map(|it| Channel::of(it, &HashMap::new()).state),
        ["peer offline", "stopped by the signers"]
    );
}

#[test]
fn unknown_channels_are_not_shown_as_none() {
    let mut snapshot = leading();
    assert!(shown(&snapshot).contains("<dt>term</dt><dd>7</dd>"));
    snapshot.channels = None;
    let html = shown(&snapshot);
    assert!(html.contains("<h2>Channels</h2><p class=\"soft\">currently unknown</p>"), "{html}");
}
