//! Runs the loop over a store that accepts some batches, and then reports that another term leads.

use std::sync::atomic::{AtomicU32, Ordering};

use holdfast_model::PaymentRow;

use super::*;

/// What happened, in order.
type Story = Arc<Mutex<Vec<&'static str>>>;

#[derive(Default)]
struct Parts {
    story: Story,
    facts: Mutex<Vec<u8>>,
    /// Locked while the signer is unavailable.
    signer: Arc<tokio::sync::Mutex<()>>,
}

impl Parts {
    fn note(&self, what: &'static str) {
        self.story.lock().push(what);
    }
}

impl Machine for Parts {
    fn take_needs_persistence(&self) -> bool {
        false
    }

    fn encode_manager(&self, _: Vec<u8>) -> Vec<u8> {
        self.note("encoded");
        vec![1]
    }

    fn facts(&self, _: &[Ask]) -> Vec<u8> {
        self.note("read the facts");
        self.facts.lock().clone()
    }

    fn fetch(&self, _: &[Ask]) {
        drop(self.signer.blocking_lock());
        self.note("asked the signer");
    }

    fn monitor_updated(&self, _: ChannelId, _: u64) {
        self.note("told LDK");
    }

    fn send_package(&self, _: Vec<Transaction>) {
        self.note("sent a transaction");
    }

    fn process_messages(&self) {
        self.note("let messages out");
    }
}

struct Term {
    story: Story,
    /// How many batches the store accepts before the term ends.
    accepts: AtomicU32,
}

const FENCED: CommitError = CommitError::Fenced { ours: 1, newest: 2 };

#[async_trait::async_trait]
impl Store for Term {
    async fn commit_and_read(&self, batch: &Batch, _: &[[u8; 32]]) -> Result<Vec<PaymentRow>, CommitError> {
        assert!(batch.manager.is_some() && batch.monitors.len() == 1, "{batch:?}");
        let left = self.accepts.load(Ordering::SeqCst);
        if left == 0 {
            return Err(FENCED);
        }
        self.accepts.store(left - 1, Ordering::SeqCst);
        self.story.lock().push("stored");
        Ok(Vec::new())
    }
}

/// Pushes one change of each kind that waits for a commit.
fn change(queue: &CommitQueue) {
    let nothing = bitcoin::constants::genesis_block(bitcoin::Network::Regtest).txdata.remove(0);
    let mut pending = queue.pending();
    let key = holdfast_model::MonitorKey([7; 32]);
    pending.monitors.push(holdfast_model::MonitorWrite::Update { key, update_id: 3, bytes: vec![2] });
    pending.acks.push((ChannelId([7; 32]), 3));
    pending.packages.push(vec![nothing]);
    pending.hold_message();
    drop(pending);
    queue.wake();
}

/// Runs the loop until the store has accepted some batches and rejects the next. Returns what happened.
async fn run(accepts: u32, parts: Parts, changes: impl AsyncFnOnce(&CommitQueue)) -> Vec<&'static str> {
    let (story, queue) = (parts.story.clone(), Arc::new(CommitQueue::default()));
    let committer = Arc::new(Committer::new(queue.clone(), parts));
    let store = Term { story: story.clone(), accepts: AtomicU32::new(accepts) };
    let fatal = story.clone();
    let run = committer.run(&store, Duration::ZERO, move |_| fatal.lock().push("fatal"));
    let (error, ()) = tokio::join!(run, changes(&queue));
    assert_eq!((error, queue.released_messages()), (FENCED, accepts.into()));
    story.lock().clone()
}

const BATCH: [&str; 2] = ["encoded", "read the facts"];

#[tokio::test]
async fn p3_a_stale_leader_sends_nothing_and_tells_ldk_nothing() {
    let story = run(0, Parts::default(), async |queue| change(queue)).await;
    assert_eq!(story, [&BATCH[..], &["fatal"]].concat());
}

#[tokio::test]
async fn p2_nothing_goes_out_before_it_is_stored() {
    let story = run(1, Parts::default(), async |queue| {
        change(queue);
        assert!(queue.acknowledged().await);
        change(queue);
    });
    let released = ["stored", "sent a transaction", "let messages out"];
    let acknowledged = ["asked the signer", "told LDK", "let messages out"];
    assert_eq!(story.await, [&BATCH[..], &released, &acknowledged, &BATCH, &["fatal"]].concat());
}

#[tokio::test]
async fn p7_commits_continue_while_the_signer_is_away() {
    let parts = Parts::default();
    let (signer, story) = (parts.signer.clone(), parts.story.clone());
    let told = move || story.lock().iter().filter(|what| **what == "told LDK").count();
    run(2, parts, async move |queue| {
        let away = signer.lock().await;
        for _ in 0..2 {
            change(queue);
            assert!(queue.committed().await);
        }
        assert_eq!(told(), 0, "LDK would ask the signer");
        drop(away);
        assert!(queue.acknowledged().await);
        assert_eq!(told(), 2);
        change(queue);
    })
    .await;
}

#[test]
fn facts_are_stored_until_the_signer_knows_them() {
    let committer = Committer::new(Arc::default(), Parts::default());
    let store = |facts: &[u8]| {
        *committer.machine().facts.lock() = facts.to_vec();
        change(committer.queue());
        let taken = committer.take_and_encode();
        let written = taken.batch.kv.clone();
        committer.release(taken);
        written
    };
    let (key, value) = (facts_key(), vec![5]);
    // Whatever the last leader stored is replaced.
    assert_eq!(store(&[]), [KvWrite::Remove { key: key.clone() }]);
    assert_eq!(store(&value), [KvWrite::Put { key: key.clone(), value: value.clone() }]);
    assert!(store(&value).is_empty());
    assert_eq!(store(&[]), [KvWrite::Remove { key: key.clone() }]);
    assert!(store(&[]).is_empty());
    *committer.machine().facts.lock() = value;
    assert!(committer.take_and_encode().is_empty(), "facts alone need no commit");
}

#[tokio::test(start_paused = true)]
async fn on_a_busy_node_a_channel_waits_for_the_interval_and_a_caller_does_not() {
    const INTERVAL: Duration = Duration::from_secs(3600);
    let queue = Arc::new(CommitQueue::default());
    let committer = Arc::new(Committer::new(queue.clone(), Parts::default()));
    let store = Term { story: Story::default(), accepts: AtomicU32::new(u32::MAX) };
    let changes = async {
        let began = tokio::time::Instant::now();
        for _ in 0..100 {
            change(&queue);
            assert!(queue.committed().await);
        }
        assert!(began.elapsed() < INTERVAL / 2);
        // The loop counts in real time, so it may let a few pass.
        for _ in 0..10 {
            change(&queue);
            queue.durable(queue.next_commit()).await;
        }
        assert!(began.elapsed() > INTERVAL / 2);
    };
    tokio::select! {
        error = committer.run(&store, INTERVAL, |_| ()) => panic!("{error}"),
        () = changes => {}
    }
}

#[test]
fn only_a_full_commit_delays_the_next_one_and_not_for_long() {
    let pace_ms = |writes, encoding_ms| pace(writes, Duration::from_millis(encoding_ms)).as_millis();
    assert_eq!([pace_ms(2, 10), pace_ms(8, 10), pace_ms(8, 5000)], [0, 60, 150]);
}
