//! `holdfast watch` shows every event once and in order, although every replica is killed meanwhile.

use std::{
    collections::HashMap,
    io::{BufRead, BufReader},
    process::Child,
    sync::{Arc, Mutex},
    thread,
    time::Instant,
};

use holdfast_local::Probe;
use holdfast_proto::node::v1::{PaymentDirection, PaymentStatus};
use holdfast_softhsm_tests::{PROMPT, Scene};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn p2_p3_a_watcher_sees_every_event_once_and_in_order_although_leaders_are_killed() {
    let scene = Scene::with_channels().await.unwrap();
    let before = scene.payments().await.unwrap().first().map_or(0, |payment| payment.sequence);
    let watcher = Watcher::begin(&scene, &[]);
    // Its first line says where it starts.
    watcher.sees(&scene, "where it begins", |lines| !lines.is_empty()).await;

    let mut terms = Vec::new();
    // Each replica leads once and is killed once, so the watcher loses its connection at least once.
    for _ in 0..2 {
        let mut stream = scene.stream().await.unwrap();
        stream.each_lane_pays(&scene, 2).await.unwrap();
        let (leader, _) = scene.leader().await.unwrap();
        leader.kill().unwrap();
        stream.settles_after(&scene, Instant::now()).await.unwrap();
        stream.finish(&scene).await.unwrap();
        terms.push(scene.info().await.unwrap().term);
        leader.start().await.unwrap();
    }

    let payments = scene.payments().await.unwrap();
    let payments: Vec<_> = payments.into_iter().filter(|payment| payment.sequence > before).collect();
    assert!(payments.len() > 10, "{}", payments.len());
    let ended = payments.iter().filter(|payment| payment.status() != PaymentStatus::Pending).count();
    watcher
        .sees(&scene, "the end of every payment", |lines| {
            let ends = |line: &&Value| ["succeeded", "failed"].iter().any(|end| line["event"] == *end);
            lines.iter().filter(ends).count() >= ended
        })
        .await;
    let lines = watcher.lines();
    let events: Vec<&Value> = lines.iter().filter(|line| !line["event"].is_null()).collect();
    let cursors: Vec<u64> = events.iter().map(|event| event["cursor"].as_u64().unwrap()).collect();
    assert!(cursors.is_sorted_by(|a, b| a < b), "{cursors:?}");

    // Each payment has one event when it is created and one when it ends.
    let mut stories: HashMap<(&str, &str), Vec<&str>> = HashMap::new();
    for event in events.iter().filter(|event| event["topic"] == "payment") {
        let subject = &event["subject"];
        let payment = (subject["payment_id"].as_str().unwrap(), subject["direction"].as_str().unwrap());
        stories.entry(payment).or_default().push(event["event"].as_str().unwrap());
    }
    for payment in &payments {
        let direction = if payment.direction() == PaymentDirection::Inbound { "inbound" } else { "outbound" };
        let story = stories.remove(&(payment.payment_id.as_str(), direction));
        let told: &[&str] = match payment.status() {
            PaymentStatus::Succeeded => &["created", "succeeded"],
            PaymentStatus::Failed => &["created", "failed"],
            _ => &["created"],
        };
        assert_eq!(story.as_deref(), Some(told), "{payment:?}");
    }
    assert!(stories.is_empty(), "there are no payments for these events: {stories:?}");
    let elected: Vec<i64> = events
        .iter()
        .filter(|event| event["topic"] == "leader" && event["event"] == "elected")
        .map(|event| event["subject"]["term"].as_i64().unwrap())
        .collect();
    assert_eq!(elected, terms);
    assert!(events.iter().any(|event| event["topic"] == "forward"));

    // A second watcher that starts at the first event sees exactly the same.
    let (first, count) = (lines[0]["cursor"].as_u64().unwrap().to_string(), events.len().to_string());
    let again = Watcher::begin(&scene, &["--from", &first, "--count", &count]);
    again.sees(&scene, "the same events", |lines| lines.len() > events.len()).await;
    let again: Vec<Value> = again.lines().into_iter().filter(|line| !line["event"].is_null()).collect();
    assert!(again.iter().eq(events.iter().copied()));
    println!("{} events of {} payments, terms {terms:?}: {}", events.len(), payments.len(), watcher.notes());
}

/// A running `holdfast watch`. Dropping it ends the command.
struct Watcher {
    process: Child,
    lines: Arc<Mutex<Vec<Value>>>,
    notes: Arc<Mutex<String>>,
}

impl Watcher {
    fn begin(scene: &Scene, options: &[&str]) -> Self {
        let mut process = scene.holdfast(&["--json", "watch"]).args(options).spawn().unwrap();
        let (lines, notes) = (Arc::<Mutex<Vec<Value>>>::default(), Arc::<Mutex<String>>::default());
        let (output, errors) = (process.stdout.take().unwrap(), process.stderr.take().unwrap());
        let kept = lines.clone();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                kept.lock().unwrap().push(serde_json::from_str(&line).unwrap());
            }
        });
        let kept = notes.clone();
        thread::spawn(move || {
            for line in BufReader::new(errors).lines().map_while(Result::ok) {
                *kept.lock().unwrap() += &format!("{line}; ");
            }
        });
        Self { process, lines, notes }
    }

    fn lines(&self) -> Vec<Value> {
        self.lines.lock().unwrap().clone()
    }

    fn notes(&self) -> String {
        self.notes.lock().unwrap().clone()
    }

    async fn sees(&self, scene: &Scene, what: &str, enough: impl Fn(&[Value]) -> bool) {
        let looked = scene.wait_for(what, PROMPT, async || {
            let lines = self.lines();
            let seen = || format!("{} lines, the last {:?}; {}", lines.len(), lines.last(), self.notes());
            Ok(Probe::when(enough(&lines), (), seen))
        });
        looked.await.unwrap();
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
