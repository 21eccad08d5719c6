//! Idempotency keys, and calls whose answer is lost.

use holdfast_proto::rule::Rule;
use tokio::{net::TcpListener, time::timeout};

use super::*;

#[tokio::test]
async fn commands_that_must_run_only_once_send_an_idempotency_key() {
    let (trust, fake) = (Trust::new(), Fake::leading());
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    for line in [vec!["address"], vec!["invoice", "create", "any"]] {
        let mut keys = Vec::new();
        let with_key = [&line[..], &["--idempotency-key", "order-17"]].concat();
        for line in [&line, &line, &with_key] {
            operate(&trust, &[&endpoint], line).await.unwrap();
            keys.push(match line[0] {
                "address" => asked.take::<v1::NewAddressRequest>().1.idempotency_key,
                _ => asked.take::<v1::CreateInvoiceRequest>().1.idempotency_key,
            });
        }
        assert!(keys[0].len() == 32 && keys[0] != keys[1] && keys[2] == "order-17", "{line:?}: {keys:?}");
    }
}

#[test]
fn every_command_refuses_an_empty_idempotency_key() {
    let (mut commands, mut checked) = (vec![(vec![], <Args as clap::CommandFactory>::command())], 0);
    while let Some((mut line, command)) = commands.pop() {
        line.push(command.get_name().to_owned());
        commands.extend(command.get_subcommands().map(|inner| (line.clone(), inner.clone())));
        if command.get_arguments().any(|argument| argument.get_long() == Some("idempotency-key")) {
            line.extend(["--idempotency-key".to_owned(), String::new()]);
            let error = <Args as clap::Parser>::try_parse_from(&line).map(drop).unwrap_err().to_string();
            assert!(error.contains("the key is empty"), "{line:?}: {error}");
            checked += 1;
        }
    }
    assert!(checked >= 10, "{checked}");
}

/// The signer is unavailable.
#[tokio::test]
async fn only_quick_calls_are_given_up_on() {
    let (trust, fake) = (Trust::new(), Fake { hangs: true, ..Fake::leading() });
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let failure = outwait(&trust, &[&endpoint], &["invoice", "create", "5sat"]).await;
    assert!(failure.exit == Exit::TryAgain && failure.message.contains("has not answered within 1s"), "{failure}");
    let key = asked.take::<v1::CreateInvoiceRequest>().1.idempotency_key;
    assert!(failure.hint.is_some_and(|hint| hint.contains(&format!("--idempotency-key {key}"))));
    assert_eq!(asked.count(), 0, "the call is made only once");
    let endpoints = [endpoint.as_str()];
    let pays = timeout(Duration::from_secs(3), outwait(&trust, &endpoints, &["pay", "lnbcrt1x"])).await;
    assert!(pays.is_err(), "a payment with an unknown outcome is not given up on: {pays:?}");
}

#[tokio::test]
async fn a_request_that_waits_for_approval_has_not_failed_when_no_replica_leads() {
    let trouble = Some(holdfast_proto::error::Error::refused(Rule::ApprovalPending, "it needs two"));
    let trust = Trust::new();
    let Dying { endpoint, asked, replica } = Dying::with(&trust, Fake { trouble, ..Fake::leading() });
    let stops = async {
        until(|| asked.count() > 1).await;
        replica.shutdown_background();
    };
    let endpoints = [endpoint.as_str()];
    let (failure, ()) =
        tokio::join!(outwait(&trust, &endpoints, &["pay", "lnbcrt1x", "--idempotency-key", "k1"]), stops);
    assert_eq!(failure.exit, Exit::TryAgain, "{failure}");
    assert!(failure.hint.is_some_and(|hint| hint.contains("--idempotency-key k1")));
}

#[tokio::test]
async fn a_payment_that_lost_commits_may_have_made_has_an_unknown_outcome() {
    let trouble = Some(holdfast_proto::error::Error::may_be_done("database-behind", "it may be paid"));
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(Fake { trouble, ..Fake::leading() }).await;
    let failure = outwait(&trust, &[&endpoint], &["pay", "lnbcrt1x", "--idempotency-key", "k1"]).await;
    assert!(failure.exit == Exit::TryAgain && failure.message.contains("database-behind"), "{failure}");
    assert!(failure.hint.is_some_and(|hint| hint.contains("--idempotency-key k1")));
}

/// A leader that dies between taking a request and answering it.
struct Dying {
    endpoint: String,
    asked: Asked,
    replica: tokio::runtime::Runtime,
}

impl Dying {
    fn start(trust: &Trust) -> Self {
        Self::with(trust, Fake { hangs: true, ..Fake::leading() })
    }

    fn with(trust: &Trust, fake: Fake) -> Self {
        let (asked, credentials) = (fake.asked.clone(), trust.replica("a"));
        // On a runtime of its own, whose end closes every socket at once.
        let replica = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        replica.spawn(async move {
            let incoming = holdfast_proto::tls::incoming(TcpListener::from_std(listener).unwrap(), credentials);
            let service = holdfast_proto::encoded::NodeServer(std::sync::Arc::new(fake));
            holdfast_proto::tls::server().add_service(service).serve_with_incoming(incoming).await
        });
        Self { endpoint, asked, replica }
    }

    async fn dies_when_asked(self) {
        until(|| self.asked.count() > 0).await;
        self.replica.shutdown_background();
    }
}

#[tokio::test]
async fn a_payment_whose_answer_is_lost_is_repeated_at_the_next_leader_with_the_same_key() {
    let trust = Trust::new();
    let (dying, next) = (Dying::start(&trust), listen().await);
    let endpoints = [dying.endpoint.clone(), address(&next)];
    let first = dying.asked.clone();
    let payment = v1::Payment { status: v1::PaymentStatus::Succeeded.into(), ..Default::default() };
    let fake = Fake::leading().answers("pay_invoice", &payment);
    let second = fake.asked.clone();
    let takeover = async {
        dying.dies_when_asked().await;
        trust.serve("b", next, fake)
    };
    let endpoints = endpoints.each_ref().map(String::as_str);
    let (answer, _next) = tokio::join!(operate(&trust, &endpoints, &["pay", "lnbcrt1x"]), takeover);
    assert_eq!(answer.unwrap().exit, Exit::Ok);
    let [first, second] = [first, second].map(|asked| asked.take::<v1::PayInvoiceRequest>().1);
    assert_eq!(first.idempotency_key, second.idempotency_key);
    let left = second.wait.unwrap().seconds;
    assert!((50..60).contains(&left), "{left} s are left of a minute");
}

#[tokio::test]
async fn a_next_leader_that_rejects_the_caller_leaves_the_outcome_unknown() {
    for (rule, exit) in [("identity", Exit::TryAgain), ("loss-bound", Exit::NoPermission)] {
        let trust = Trust::new();
        let (dying, next) = (Dying::start(&trust), listen().await);
        let endpoints = [dying.endpoint.clone(), address(&next)];
        let takeover = async {
            dying.dies_when_asked().await;
            trust.serve("b", next, Fake { trouble: Some(Error::refused(rule, "no")), ..Fake::leading() })
        };
        let endpoints = endpoints.each_ref().map(String::as_str);
        let (answer, _next) = tokio::join!(operate(&trust, &endpoints, &["pay", "lnbcrt1x"]), takeover);
        assert_eq!(answer.err().map(|failure| failure.exit), Some(exit), "{rule}");
    }
}

/// No other replica takes over.
#[tokio::test]
async fn a_payment_whose_outcome_stays_unknown_is_reported_with_its_key() {
    let trust = Trust::new();
    let dying = Dying::start(&trust);
    let (endpoint, asked) = (dying.endpoint.clone(), dying.asked.clone());
    let endpoints = [endpoint.as_str()];
    let (failure, ()) = tokio::join!(outwait(&trust, &endpoints, &["pay", "lnbcrt1x"]), dying.dies_when_asked());
    assert_eq!(failure.exit, Exit::TryAgain);
    let key = format!("--idempotency-key {}", asked.take::<v1::PayInvoiceRequest>().1.idempotency_key);
    assert!(failure.hint.as_deref().is_some_and(|hint| hint.contains(&key)), "{failure}");
}

/// It may have lost the lead while it committed the payment. A new key could pay twice.
#[tokio::test]
async fn an_order_that_a_leader_could_not_finish_is_reported_with_its_key() {
    let trust = Trust::new();
    for trouble in [Error::unavailable("this replica no longer leads"), Error::StaleTerm { newest: 8 }] {
        let fake = Fake { trouble: Some(trouble), ..Fake::leading() };
        let asked = fake.asked.clone();
        let (endpoint, _stop) = trust.start(fake).await;
        let pay = ["payment", "keysend", NODE, "5sat"];
        let failure = outwait(&trust, &[&endpoint], &pay).await;
        assert_eq!(failure.exit, Exit::TryAgain);
        let key = format!("--idempotency-key {}", asked.take::<v1::SendKeysendRequest>().1.idempotency_key);
        assert!(failure.hint.as_deref().is_some_and(|hint| hint.contains(&key)), "{failure}");
        // Without a key there is nothing that could be done twice.
        let failure = outwait(&trust, &[&endpoint], &["peer", "list"]).await;
        assert!(failure.hint.is_none_or(|hint| !hint.contains("--idempotency-key")));
    }
}
