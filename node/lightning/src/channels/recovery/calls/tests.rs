use super::super::record::{FoundOutput, Search};
use super::*;

fn wire(channel: u8) -> v1::ChannelBackupEntry {
    v1::ChannelBackupEntry {
        channel_id: hex::encode([channel; 32]),
        counterparty: "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619".into(),
        addresses: vec!["peer.example:9735".into()],
        funding_outpoint: format!("{}:1", hex::encode([channel; 32])),
        capacity_sat: 100_000,
        channel_type: v1::ChannelType::Anchors.into(),
        channel_keys_id: "11".repeat(32),
        ..Default::default()
    }
}

fn parsed(channel: u8) -> ParsedEntry {
    ParsedEntry::parse(&wire(channel)).unwrap()
}

fn recovery() -> Recovery {
    Recovery::new(parsed(1).entry, 0, 1)
}

fn close(takes: &[(Takes, bool)], given: bool) -> Close {
    let ours = |(vout, (takes, swept)): (u32, &(Takes, bool))| FoundOutput {
        txid: None,
        vout,
        value_sat: 5,
        takes: *takes,
        sweep: swept.then(|| "ef".repeat(32).parse().unwrap()),
    };
    Close {
        transaction: String::new(),
        txid: "ab".repeat(32).parse().unwrap(),
        height: 100,
        block: "cd".repeat(32).parse().unwrap(),
        how: CloseKind::Commitment,
        outputs: (0..).zip(takes).map(ours).collect(),
        given,
        htlcs: vec![],
        htlcs_through: 0,
    }
}

fn field(refused: Result<impl Sized, Error>) -> String {
    match refused {
        Err(Error::Misuse { field, .. }) => field,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("not refused"),
    }
}

#[test]
fn the_backup_of_another_seed_or_network_is_refused() {
    let request = |node_id: &str, network: &str| v1::RecoverChannelsRequest {
        node_id: node_id.into(),
        network: v1::Network::from_word(network).unwrap().into(),
        ..Default::default()
    };
    assert_eq!(check_whose(&request("03aa", "regtest"), "03aa", true, "regtest"), Ok(None));
    let former = wire(1).counterparty;
    assert_eq!(field(check_whose(&request(&former, "regtest"), "03aa", true, "regtest")), "node_id");
    assert_eq!(check_whose(&request(&former, "regtest"), "03aa", false, "regtest"), Ok(Some(former)));
    assert_eq!(field(check_whose(&request("03bb", "regtest"), "03aa", false, "regtest")), "node_id");
    assert_eq!(field(check_whose(&request("", "regtest"), "03aa", false, "regtest")), "node_id");
    assert_eq!(field(check_whose(&request("03aa", "bitcoin"), "03aa", false, "regtest")), "network");
}

#[test]
fn an_unusable_or_repeated_entry_is_refused_alone() {
    let never_funded = v1::ChannelBackupEntry { capacity_sat: 0, ..wire(2) };
    let entries = parse(&[never_funded, wire(1), wire(1), wire(2)]).unwrap();
    let [never_funded, first, repeated, corrected] = <[_; 4]>::try_from(entries).unwrap();
    assert_eq!(field(never_funded), "channels.capacity_sat");
    assert_eq!(first.unwrap().entry, parsed(1).entry);
    assert_eq!(field(repeated), "channels.channel_id");
    assert_eq!(corrected.unwrap().entry, parsed(2).entry);
    assert_eq!(field(parse(&vec![wire(1); AT_ONCE + 1])), "channels");
}

#[test]
fn a_channel_that_the_database_has_is_left_alone() {
    let (by_id, by_funding) = (parsed(1), parsed(2));
    let channel = |id, funding| LiveChannel { id, funding, peer: by_id.peer, is_funded: true };
    let live = Live(vec![channel(by_id.channel, None), channel(ChannelId([9; 32]), Some(by_funding.funding))]);
    for known in [by_id, by_funding] {
        assert!(live.refuses(&known).is_some_and(|why| why.contains("the database has this channel")));
    }
    assert_eq!(live.refuses(&parsed(3)), None);
}

#[test]
fn a_repeated_entry_changes_nothing_and_a_corrected_one_replaces_it_until_money_is_found() {
    assert_eq!(begin(None, &parsed(1)), Begin::With(parsed(1).entry));
    let mut was = recovery();
    assert_eq!(begin(Some(&was), &parsed(1)), Begin::Nothing);
    let elsewhere = ParsedEntry::parse(&v1::ChannelBackupEntry { addresses: vec!["new:1".into()], ..wire(1) }).unwrap();
    let Begin::With(entry) = begin(Some(&was), &elsewhere) else { panic!("the new address is missing") };
    assert_eq!(entry.addresses, ["new:1", "peer.example:9735"]);
    let other_keys =
        ParsedEntry::parse(&v1::ChannelBackupEntry { channel_keys_id: "22".repeat(32), ..wire(1) }).unwrap();
    assert_eq!(begin(Some(&was), &other_keys), Begin::With(other_keys.entry.clone()));
    was.close = Some(close(&[], true));
    assert_eq!(begin(Some(&was), &other_keys), Begin::With(other_keys.entry.clone()));
    was.close = Some(close(&[(Takes::Sweeper, false)], false));
    assert!(matches!(begin(Some(&was), &other_keys), Begin::Refuse(_)));
    assert_eq!(begin(Some(&was), &elsewhere), Begin::Nothing);
}

#[test]
fn merged_addresses_stay_within_the_limit_of_a_record() {
    let mut was = recovery();
    was.entry.addresses = (0..MOST_ADDRESSES).map(|port| format!("old:{port}")).collect();
    let Begin::With(entry) = begin(Some(&was), &parsed(1)) else { panic!("the new address is missing") };
    assert_eq!((entry.addresses.len(), entry.addresses[0].as_str()), (MOST_ADDRESSES, "peer.example:9735"));
}

#[test]
fn each_state_says_what_it_waits_for() {
    let seen = |connected, asked| Seen { connected, asked, height: 103, trouble: None };
    let says = |recovery: &Recovery, seen: &Seen, state: &str, words: &str| {
        let (is, detail) = describe(recovery, seen);
        let is = is.word();
        assert!(is == state && detail.contains(words), "{is}: {detail}");
    };
    let mut recovery = recovery();
    says(&recovery, &seen(false, false), "waiting", "trying peer.example:9735");
    says(&recovery, &seen(true, false), "connected", "has not resumed");
    says(&recovery, &seen(false, true), "asked", "a force-close");
    recovery.search = Some(Search { top: 90, next: 70 });
    says(&recovery, &seen(true, true), "searching", "from block 70");
    (recovery.search, recovery.unspent_through) = (None, Some(90));
    says(&recovery, &seen(true, true), "not-found", "check the entry");
    recovery.seen = true;
    says(&recovery, &seen(true, true), "asked", "told");
    recovery.taken_back = Some(String::new());
    says(&recovery, &seen(true, true), "taken-back", "broadcast again");
    recovery.taken_back = None;
    let away = Seen { trouble: Some("bitcoind did not answer".into()), ..seen(false, false) };
    says(&recovery, &away, "waiting", "bitcoind did not answer");

    for (takes, given, state, words) in [
        (&[][..], false, "nothing", "without an output for the entry's keys"),
        (&[(Takes::Sweeper, false)], false, "closed", "4 of 6"),
        (&[(Takes::Sweeper, false), (Takes::Wallet, false)], true, "sweeping", "on its way"),
        (&[(Takes::Sweeper, true), (Takes::Wallet, false)], true, "recovered", "is in the wallet"),
        (&[(Takes::Nobody, false)], true, "recovered", "swept before"),
    ] {
        recovery.close = Some(close(takes, given));
        says(&recovery, &seen(false, false), state, words);
    }
    recovery.close = Some(Close { how: CloseKind::OtherKeys, ..close(&[], true) });
    says(&recovery, &seen(false, false), "nothing", "does not belong to this channel");
    recovery.close = Some(Close { how: CloseKind::Cooperative, ..close(&[], true) });
    says(&recovery, &seen(false, false), "nothing", "wallet rescan");
}

#[test]
fn htlcs_in_the_peers_commitment_are_mentioned() {
    use bitcoin::{Amount, ScriptBuf, Transaction, TxIn, TxOut, absolute::LockTime, transaction::Version};
    let mentions = |sats: &[u64], htlcs_through| {
        let output =
            sats.iter().map(|sat| TxOut { value: Amount::from_sat(*sat), script_pubkey: ScriptBuf::new() }).collect();
        let tx = Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![TxIn::default()], output };
        let transaction = bitcoin::consensus::encode::serialize_hex(&tx);
        let close = Some(Close { transaction, htlcs_through, ..close(&[(Takes::Sweeper, true)], true) });
        let seen = Seen { connected: false, asked: false, height: 200, trouble: None };
        describe(&Recovery { close, ..recovery() }, &seen).1.contains("has HTLCs")
    };
    assert!(mentions(&[330, 330, 9000, 9000, 354], 0));
    assert!(!mentions(&[330, 330, 9000, 9000], 0));
    assert!(!mentions(&[330, 330, 9000, 9000, 354], 150), "our own commitment, whose HTLC is decided");
}
