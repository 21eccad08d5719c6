//! How a command shows an answer or an error, and its exit code.

use holdfast_proto::node::timestamp;

use super::*;

#[tokio::test]
async fn cutting_a_front_that_is_not_connected_shows_those_that_are() {
    let front = v1::Front { name: "frankfurt".into(), state: v1::FrontState::Connected.into(), peer_count: 1 };
    let (trust, list) = (Trust::new(), v1::ListFrontsResponse { fronts: vec![front], ..Default::default() });
    let (endpoint, _stop) = trust.start(Fake::leading().answers("list_fronts", &list)).await;
    let text = operate(&trust, &[&endpoint], &["fronts", "cut", "frankfort"]).await.unwrap().text;
    assert!(text.starts_with("WARNING") && text.contains("frankfurt"), "{text}");
}

#[tokio::test]
async fn answers_are_shown_with_their_units() {
    let payment = v1::Payment {
        payment_id: "ab".repeat(32),
        direction: v1::PaymentDirection::Outbound.into(),
        status: v1::PaymentStatus::Succeeded.into(),
        amount_msat: Some(60_001),
        create_time: Some(timestamp(1_700_000_000_000)),
        ..Default::default()
    };
    let list = v1::ListPaymentsResponse { payments: vec![payment], next_page_token: "17".into(), count: 0 };
    let (trust, fake) = (Trust::new(), Fake::leading().answers("list_payments", &list));
    let (endpoint, _stop) = trust.start(fake).await;
    let output = operate(&trust, &[&endpoint], &["payments"]).await.unwrap();
    for text in ["60001msat", "2023-11-14T22:13:20Z", "outbound", "succeeded", "--page-token 17"] {
        assert!(output.text.contains(text), "{}", output.text);
    }
    assert_eq!(
        (&output.json["payments"][0]["status"], &output.json["next_page_token"]),
        (&"succeeded".into(), &"17".into())
    );
}

#[tokio::test]
async fn the_exit_code_tells_the_outcome_of_a_payment() {
    for (status, exit, text) in [
        (v1::PaymentStatus::Succeeded, Exit::Ok, "succeeded"),
        (v1::PaymentStatus::Failed, Exit::PaymentFailed, "no-route"),
        (v1::PaymentStatus::Pending, Exit::TryAgain, "still under way"),
    ] {
        let failed = status == v1::PaymentStatus::Failed;
        let payment = v1::Payment {
            status: status.into(),
            direction: v1::PaymentDirection::Outbound.into(),
            failure_reason: if failed { v1::FailureReason::NoRoute.into() } else { 0 },
            ..Default::default()
        };
        let (trust, fake) = (Trust::new(), Fake::leading().answers("pay_invoice", &payment));
        let (endpoint, _stop) = trust.start(fake).await;
        let output = operate(&trust, &[&endpoint], &["pay", "lnbcrt1x"]).await.unwrap();
        assert_eq!(output.exit, exit);
        assert!(output.text.contains(text), "{}", output.text);
    }
}

#[tokio::test]
async fn errors_say_what_to_do() {
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(Fake::leading()).await;
    let failure = operate(&trust, &[&endpoint], &["channel", "open", NODE, "1500msat"]).await.unwrap_err();
    assert_eq!(failure.exit, Exit::Usage);

    // A replica's certificate is not an operator's.
    let as_replica = ["--cert", &trust.file("replica-a.pem"), "--key", &trust.file("replica-a.key"), "info"];
    let failure = operate(&trust, &[&endpoint], &as_replica).await.unwrap_err();
    assert!(failure.exit == Exit::NoPermission && failure.message.contains("replica/a"), "{failure}");
    let failure = operate(&trust, &[&endpoint], &["--key", &trust.file("replica-a.key"), "info"]).await.unwrap_err();
    assert!(failure.exit == Exit::Config && failure.message.contains("is not the key of"), "{failure}");

    // This operator's certificate is from another CA. The replica refuses it, and the command says why.
    let stranger = Trust::new();
    let both = ["ca.pem"].map(|name| fs::read_to_string(trust.file(name)).unwrap()).concat()
        + &fs::read_to_string(stranger.file("ca.pem")).unwrap();
    fs::write(stranger.file("both.pem"), both).unwrap();
    let (cert, key) = (stranger.file("operator-alice.pem"), stranger.file("operator-alice.key"));
    for (ca, text) in [("both.pem", "refused our certificate"), ("ca.pem", "another CA")] {
        let line = ["-e", &endpoint, "--cert", &cert, "--key", &key, "--ca", &stranger.file(ca), "info"];
        let failure = holdfast(&line).await.unwrap_err();
        assert!(failure.exit == Exit::Config && failure.message.contains(text), "{failure}");
    }
}

/// If the database is down, the replica says so, and the command repeats that.
#[tokio::test]
async fn a_replicas_error_is_reported_unchanged() {
    let trust = Trust::new();
    for (error, exit, message) in [
        (Error::unavailable("postgres: connection refused"), Exit::Unavailable, "postgres: connection refused"),
        (Error::misuse("channel_id", "must be 64 hex digits"), Exit::Data, "channel_id: must be 64 hex digits"),
        (Error::NotFound("no channel has the id 07".into()), Exit::Data, "no channel has the id 07"),
    ] {
        let (endpoint, _stop) = trust.start(Fake { error: Some(error), ..Fake::standing_by("", "") }).await;
        let dead = address(&listen().await);
        for command in [vec!["info"], vec!["balance"], vec!["leader", "show"]] {
            let failure = outwait(&trust, &[&dead, &endpoint], &command).await;
            assert_eq!((failure.exit, failure.message.as_str()), (exit, message), "{command:?}");
        }
    }
}
