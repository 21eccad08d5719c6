//! What `holdfast recover` does, and when it does nothing. The deployment tests follow the money.

use super::*;

#[tokio::test]
async fn a_recovery_changes_nothing_before_it_is_confirmed() {
    let entry = v1::ChannelBackupEntry { channel_id: "ab".into(), returned_by: NODE.into(), ..Default::default() };
    let returned = v1::ChannelBackup { channels: vec![entry], ..Default::default() };
    let (trust, fake) = (Trust::new(), Fake::leading().answers("export_channel_backup", &returned));
    let asked = fake.asked.clone();
    let changes = || {
        let calls = asked.take_all().into_iter().map(|(call, _)| call);
        calls
            .filter(|call| ["recover_channels", "rescan_wallet", "accept_database_loss"].contains(call))
            .collect::<Vec<_>>()
    };
    let (endpoint, _stop) = trust.start(fake).await;
    let planned = operate(&trust, &[&endpoint], &["recover", "--dry-run"]).await.unwrap();
    assert_eq!(planned.json["channels"][0]["state"], "lost");
    assert_eq!(operate(&trust, &[&endpoint], &["recover", "--json"]).await.unwrap_err().exit, Exit::Usage);
    assert_eq!(changes(), [""; 0]);
    operate(&trust, &[&endpoint], &["recover", "--yes"]).await.unwrap();
    assert_eq!(changes(), ["recover_channels", "rescan_wallet"]);
}

#[tokio::test]
async fn a_skipped_entry_is_named_and_the_wallet_is_still_searched() {
    let entry = v1::ChannelBackupEntry { channel_id: "ab".into(), ..Default::default() };
    let list = v1::ChannelBackup { channels: vec![entry], ..Default::default() };
    let refused = v1::ChannelRecovery {
        channel_id: "ab".into(),
        state: v1::ChannelRecoveryState::Refused.into(),
        detail: "the node's reason".into(),
        ..Default::default()
    };
    let answer = v1::RecoverChannelsResponse { channels: vec![refused] };
    let fake = Fake::leading().answers("export_channel_backup", &list).answers("recover_channels", &answer);
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(fake).await;
    let planned = operate(&trust, &[&endpoint], &["recover", "--dry-run"]).await.unwrap().text;
    assert!(planned.contains("never funded") && !planned.contains("comes back"), "{planned}");
    let done = operate(&trust, &[&endpoint], &["recover", "--yes"]).await.unwrap();
    assert_eq!(done.json["channels"][0]["state"], "refused");
    for says in ["the node's reason", "done: skipped the entry of channel ab", "done: searched"] {
        assert!(done.text.contains(says), "{}", done.text);
    }
}

#[tokio::test]
async fn lost_settings_are_mentioned_only_after_a_loss() {
    let trust = Trust::new();
    for (channels, is_lost) in [(vec![], true), (vec![v1::Channel::default()], false)] {
        let list = v1::ListChannelsResponse { channels, ..Default::default() };
        let (endpoint, _stop) = trust.start(Fake::leading().answers("list_channels", &list)).await;
        let said = operate(&trust, &[&endpoint], &["recover", "--dry-run"]).await.unwrap();
        assert_eq!(said.text.contains("back at their defaults"), is_lost, "{}", said.text);
        assert_eq!(said.json["settings"].is_string(), is_lost);
    }
}

#[tokio::test]
async fn a_channel_in_the_database_does_not_hide_the_wallets_lost_coins() {
    let channel = v1::Channel { channel_id: "cd".into(), ..Default::default() };
    let channels = v1::ListChannelsResponse { channels: vec![channel], ..Default::default() };
    let entry = v1::ChannelBackupEntry { channel_id: "ab".into(), ..Default::default() };
    let trust = Trust::new();
    for (lost, says) in [(vec![entry], "planned: search the blocks"), (vec![], "run `holdfast wallet rescan")] {
        let list = v1::ChannelBackup { channels: lost, ..Default::default() };
        let fake = Fake::leading().answers("list_channels", &channels).answers("export_channel_backup", &list);
        let (endpoint, _stop) = trust.start(fake).await;
        let said = operate(&trust, &[&endpoint], &["recover", "--dry-run"]).await.unwrap().text;
        assert!(said.contains(says), "{said}");
    }
}

#[tokio::test]
async fn a_strangers_channel_with_the_same_id_does_not_hide_a_lost_one() {
    let entry = v1::ChannelBackupEntry { channel_id: "ab".into(), counterparty: NODE.into(), ..Default::default() };
    let list = v1::ChannelBackup { channels: vec![entry], ..Default::default() };
    let trust = Trust::new();
    for (peer, lost) in [(NODE, 0), ("03", 1)] {
        let channel = v1::Channel { channel_id: "ab".into(), counterparty: peer.into(), ..Default::default() };
        let channels = v1::ListChannelsResponse { channels: vec![channel], ..Default::default() };
        let fake = Fake::leading().answers("list_channels", &channels).answers("export_channel_backup", &list);
        let (endpoint, _stop) = trust.start(fake).await;
        let said = operate(&trust, &[&endpoint], &["recover", "--dry-run"]).await.unwrap();
        assert_eq!(said.json["channels"].as_array().unwrap().len(), lost, "{}", said.text);
    }
}

#[tokio::test]
async fn without_a_signer_or_a_leader_it_names_the_step_that_comes_first() {
    let severity = v1::FindingSeverity::Outage.into();
    let down = v1::Finding { check: "signer-down".into(), severity, finding: "no token".into(), ..Default::default() };
    let diagnosis = v1::DiagnoseResponse { findings: vec![down], ..Default::default() };
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(Fake::leading().answers("diagnose", &diagnosis)).await;
    let said = operate(&trust, &[&endpoint], &["recover", "--yes"]).await.unwrap_err().to_string();
    assert!(said.contains("no token") && said.contains("`holdfast-signer recover`"), "{said}");
    let dead = address(&listen().await);
    let said = outwait(&trust, &[&dead], &["recover"]).await.to_string();
    assert!(said.contains("if the database is lost"), "{said}");
}
