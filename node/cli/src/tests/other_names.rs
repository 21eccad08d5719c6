//! Commands take each name that Holdfast or LND prints.

use super::*;

fn channel(channel_id: String) -> v1::Channel {
    v1::Channel { channel_id, counterparty: NODE.into(), ..Default::default() }
}

fn with_channels(channels: Vec<v1::Channel>) -> Fake {
    Fake::leading().answers("list_channels", &v1::ListChannelsResponse { channels, ..Default::default() })
}

#[tokio::test]
async fn each_command_sends_the_id_that_a_name_stands_for() {
    let [id, payment_id, txid] = ["ab", "cd", "ef"].map(|digits| digits.repeat(32));
    let outpoint = format!("{txid}:2");
    let named = v1::Channel {
        short_channel_id: "121x1x2".into(),
        funding_outpoint: outpoint.clone(),
        user_channel_id: txid[..32].into(),
        ..channel(id.clone())
    };
    let payments = vec![v1::Payment { payment_id: payment_id.clone(), ..Default::default() }];
    let fake = with_channels(vec![channel("11".repeat(32)), named])
        .answers("list_payments", &v1::ListPaymentsResponse { payments, ..Default::default() });
    let asked = fake.asked.clone();
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(fake).await;
    let check = async |commands: &[&str], names: &[&str], id: &str| {
        for command in commands {
            for name in names {
                let line: Vec<_> = command.split(' ').chain([*name]).collect();
                operate(&trust, &[&endpoint], &line).await.unwrap();
                let (_, request) = asked.take_all().pop().unwrap();
                assert!(String::from_utf8_lossy(&request).contains(id), "{line:?}");
            }
        }
    };
    check(&["channel show"], &["121:1:2", "133040907026434", &outpoint, &txid[..32], "abababababababab…"], &id).await;
    let commands = ["channel close", "channel set-policy", "forward list --channel", "pay -y lnbcrt1x --first-channel"];
    check(&commands, &["121x1x2"], &id).await;
    let commands = ["peer disconnect", "peer block", "graph show --node", "pay -y lnbcrt1x --last-node"];
    check(&commands, &[&NODE[..16], &format!("{NODE}@host:9735")], NODE).await;
    let commands = ["payment show", "invoice show", "invoice cancel", "invoice settle", "database decide --failed"];
    check(&commands, &["cdcdcdcdcdcdcdcd…"], &payment_id).await;
}

#[tokio::test]
async fn a_name_that_fits_no_channel_or_two_closes_none() {
    let fake = with_channels(["1", "2"].map(|end| channel("a".repeat(63) + end)).into());
    let asked = fake.asked.clone();
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(fake).await;
    for (name, why, lists) in [("aaaaaaaaaaaaaaaa", "more than one channel", 1), ("1x2x3", "no channel", 2)] {
        let failure = operate(&trust, &[&endpoint], &["channel", "close", name]).await.unwrap_err();
        assert!(failure.exit == Exit::Data && failure.message.contains(why), "{failure}");
        let calls: Vec<_> = asked.take_all().into_iter().map(|(call, _)| call).collect();
        assert_eq!(calls, ["list_channels"].repeat(lists));
    }
}
