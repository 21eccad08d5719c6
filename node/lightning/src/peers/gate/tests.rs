//! The gate in front of a fake manager, which sends the messages that a test gives it and records those that it
//! receives.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    thread::{self, JoinHandle},
    time::Duration,
};

use bitcoin::{
    ScriptBuf,
    constants::ChainHash,
    secp256k1::{Secp256k1, SecretKey, ecdsa::Signature},
};
use lightning::{
    ln::msgs::{CommitmentUpdate, Init},
    types::payment::PaymentHash,
    util::errors::APIError,
};
use tokio::time::Instant;

use super::{view::ClosingState, *};
use holdfast_wire::testing::channel_update;

struct Manager {
    says: Mutex<Vec<MessageSendEvent>>,
    hears: Mutex<Vec<&'static str>>,
    state: Mutex<ClosingState>,
    unacknowledged: AtomicBool,
    height: AtomicU32,
    missing_confirmations: Mutex<Option<u32>>,
    /// A monitor update is under way: no channel can be closed.
    busy: AtomicBool,
}

impl ChannelView for Manager {
    fn channels_with(&self, _: &PublicKey) -> Vec<ChannelId> {
        if *self.state.lock() == ClosingState::Unknown { vec![] } else { vec![CHANNEL, OTHER] }
    }

    fn pending_with(&self, _: &PublicKey) -> Vec<ChannelId> {
        vec![PENDING]
    }

    fn closing_state(&self, _: &PublicKey, _: &ChannelId) -> ClosingState {
        *self.state.lock()
    }

    fn is_funded(&self, peer: &PublicKey, channel: &ChannelId) -> bool {
        self.channels_with(peer).contains(channel)
    }

    fn short_id(&self, _: &PublicKey, _: &ChannelId) -> Option<u64> {
        None
    }

    fn missing_confirmations(&self, _: &PublicKey, _: &ChannelId) -> Option<u32> {
        *self.missing_confirmations.lock()
    }

    fn unacknowledged_adds(&self, _: &PublicKey, _: &ChannelId) -> bool {
        self.unacknowledged.load(Ordering::SeqCst)
    }

    fn offered(
        &self,
        _: &PublicKey,
        _: &ChannelId,
        _: &BTreeSet<u64>,
    ) -> Vec<lightning::ln::chan_utils::HTLCOutputInCommitment> {
        vec![]
    }

    fn height(&self) -> u32 {
        self.height.load(Ordering::SeqCst)
    }

    fn is_idle(&self, _: &PublicKey, _: &ChannelId) -> bool {
        true
    }

    fn complete_updates(&self) {}

    fn close(&self, _: &PublicKey, _: &ChannelId, _: Option<u32>) -> Result<(), APIError> {
        if self.busy.load(Ordering::SeqCst) {
            return Err(APIError::ChannelUnavailable { err: "a monitor update is under way".to_owned() });
        }
        self.hears.lock().push("close");
        *self.state.lock() = ClosingState::Initiated;
        Ok(())
    }

    fn abandon(&self, _: &PublicKey, _: &ChannelId, _: &str) {
        self.hears.lock().push("abandon");
    }
}

impl BaseMessageHandler for Manager {
    fn get_and_clear_pending_msg_events(&self) -> Vec<MessageSendEvent> {
        std::mem::take(&mut *self.says.lock())
    }

    fn peer_disconnected(&self, _: PublicKey) {}

    fn provided_node_features(&self) -> NodeFeatures {
        let mut features = NodeFeatures::empty();
        features.set_splicing_optional();
        features
    }

    fn provided_init_features(&self, _: PublicKey) -> InitFeatures {
        let mut features = InitFeatures::empty();
        features.set_splicing_optional();
        features
    }

    fn peer_connected(&self, _: PublicKey, _: &Init, _: bool) -> Result<(), ()> {
        Ok(())
    }
}

macro_rules! note {
    ($($name:ident($message:ty)),* $(,)?) => {
        $(fn $name(&self, _: PublicKey, _: $message) {
            self.hears.lock().push(stringify!($name));
        })*
    };
}

impl ChannelMessageHandler for Manager {
    note! {
        handle_open_channel(&msgs::OpenChannel),
        handle_open_channel_v2(&msgs::OpenChannelV2),
        handle_accept_channel(&msgs::AcceptChannel),
        handle_accept_channel_v2(&msgs::AcceptChannelV2),
        handle_funding_created(&msgs::FundingCreated),
        handle_funding_signed(&msgs::FundingSigned),
        handle_channel_ready(&msgs::ChannelReady),
        handle_peer_storage(msgs::PeerStorage),
        handle_peer_storage_retrieval(msgs::PeerStorageRetrieval),
        handle_shutdown(&msgs::Shutdown),
        handle_closing_signed(&msgs::ClosingSigned),
        handle_stfu(&msgs::Stfu),
        handle_splice_init(&msgs::SpliceInit),
        handle_splice_ack(&msgs::SpliceAck),
        handle_splice_locked(&msgs::SpliceLocked),
        handle_tx_add_input(&msgs::TxAddInput),
        handle_tx_add_output(&msgs::TxAddOutput),
        handle_tx_remove_input(&msgs::TxRemoveInput),
        handle_tx_remove_output(&msgs::TxRemoveOutput),
        handle_tx_complete(&msgs::TxComplete),
        handle_tx_signatures(&msgs::TxSignatures),
        handle_tx_init_rbf(&msgs::TxInitRbf),
        handle_tx_ack_rbf(&msgs::TxAckRbf),
        handle_tx_abort(&msgs::TxAbort),
        handle_update_add_htlc(&msgs::UpdateAddHTLC),
        handle_update_fulfill_htlc(msgs::UpdateFulfillHTLC),
        handle_update_fail_htlc(&msgs::UpdateFailHTLC),
        handle_update_fail_malformed_htlc(&msgs::UpdateFailMalformedHTLC),
        handle_commitment_signed(&msgs::CommitmentSigned),
        handle_revoke_and_ack(&msgs::RevokeAndACK),
        handle_update_fee(&msgs::UpdateFee),
        handle_announcement_signatures(&msgs::AnnouncementSignatures),
        handle_channel_reestablish(&msgs::ChannelReestablish),
        handle_channel_update(&msgs::ChannelUpdate),
        handle_error(&msgs::ErrorMessage),
    }

    fn handle_commitment_signed_batch(&self, _: PublicKey, _: ChannelId, _: Vec<msgs::CommitmentSigned>) {}

    fn get_chain_hashes(&self) -> Option<Vec<ChainHash>> {
        None
    }

    fn message_received(&self) {}
}

/// Whether peers have repeated everything, whether a close is signed, and how many HTLCs the hook has seen.
#[derive(Clone, Default)]
struct Repeated(Arc<AtomicBool>, CloseSigned, Arc<AtomicU32>);

/// Whether the signer has signed a close of [`CHANNEL`].
type CloseSigned = Arc<AtomicBool>;

impl GateHooks for Repeated {
    fn has_repeated(&self, _: &PublicKey, _: Instant) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    fn close_signed(&self, channel: &ChannelId) -> bool {
        *channel == CHANNEL && self.1.load(Ordering::SeqCst)
    }

    fn htlc_arrived(&self, _: &msgs::UpdateAddHTLC) {
        self.2.fetch_add(1, Ordering::SeqCst);
    }
}

struct Setup {
    gate: MessageGate<Arc<Manager>>,
    manager: Arc<Manager>,
    queue: Arc<CommitQueue>,
    repeated: Repeated,
}

const CHANNEL: ChannelId = ChannelId([7; 32]);
const PENDING: ChannelId = ChannelId([6; 32]);
const OTHER: ChannelId = ChannelId([8; 32]);

fn peer() -> PublicKey {
    SecretKey::from_slice(&[1; 32]).unwrap().public_key(&Secp256k1::new())
}

fn setup(state: ClosingState) -> Setup {
    let manager = Arc::new(Manager {
        says: Mutex::default(),
        hears: Mutex::default(),
        state: Mutex::new(state),
        unacknowledged: AtomicBool::new(false),
        height: AtomicU32::new(100),
        missing_confirmations: Mutex::default(),
        busy: AtomicBool::new(false),
    });
    let (queue, repeated) = (Arc::new(CommitQueue::default()), Repeated::default());
    let gate = MessageGate::with_hooks(manager.clone(), queue.clone(), Box::new(repeated.clone()));
    Setup { gate, manager, queue, repeated }
}

impl Setup {
    fn say(&self, event: MessageSendEvent) {
        self.manager.says.lock().push(event);
    }

    /// Makes durable whatever was encoded by now.
    fn commit(&self) {
        let (_, taken) = self.queue.pending().take();
        self.queue.release_messages(taken.held);
    }

    /// The names of the messages that are sent now.
    fn out(&self) -> Vec<&'static str> {
        let name = |event| match event {
            MessageSendEvent::SendShutdown { msg, .. } if msg.channel_id == OTHER => "shutdown of another channel",
            MessageSendEvent::SendShutdown { .. } => "shutdown",
            MessageSendEvent::SendClosingSigned { .. } => "closing_signed",
            MessageSendEvent::UpdateHTLCs { .. } => "updates",
            MessageSendEvent::SendRevokeAndACK { .. } => "revoke_and_ack",
            MessageSendEvent::SendChannelReestablish { .. } => "channel_reestablish",
            MessageSendEvent::BroadcastChannelUpdate { .. } => "policy for everyone",
            MessageSendEvent::SendChannelUpdate { .. } => "policy for the peer",
            other => panic!("{other:?}"),
        };
        self.gate.get_and_clear_pending_msg_events().into_iter().map(name).collect()
    }

    /// The messages that the manager received since the last call.
    fn heard(&self) -> Vec<&'static str> {
        std::mem::take(&mut *self.manager.hears.lock())
    }
}

fn shutdown(channel_id: ChannelId) -> msgs::Shutdown {
    msgs::Shutdown { channel_id, scriptpubkey: ScriptBuf::new() }
}

fn send_shutdown(channel_id: ChannelId) -> MessageSendEvent {
    MessageSendEvent::SendShutdown { node_id: peer(), msg: shutdown(channel_id) }
}

fn closing_signed() -> msgs::ClosingSigned {
    let signature = Signature::from_compact(&[1; 64]).unwrap();
    msgs::ClosingSigned { channel_id: CHANNEL, fee_satoshis: 1, signature, fee_range: None }
}

fn updates() -> MessageSendEvent {
    let updates = CommitmentUpdate {
        update_add_htlcs: vec![],
        update_fulfill_htlcs: vec![],
        update_fail_htlcs: vec![],
        update_fail_malformed_htlcs: vec![],
        update_fee: None,
        commitment_signed: vec![],
    };
    MessageSendEvent::UpdateHTLCs { node_id: peer(), channel_id: CHANNEL, updates }
}

fn reestablish(next_local_commitment_number: u64) -> msgs::ChannelReestablish {
    msgs::ChannelReestablish {
        channel_id: CHANNEL,
        next_local_commitment_number,
        next_remote_commitment_number: 0,
        your_last_per_commitment_secret: [0; 32],
        my_current_per_commitment_point: peer(),
        next_funding: None,
        my_current_funding_locked: None,
    }
}

#[test]
fn p2_a_message_waits_for_a_later_commit_and_the_next_ones_of_its_channel_wait_behind_it() {
    let setup = setup(ClosingState::Open);
    let resumes = MessageSendEvent::SendChannelReestablish { node_id: peer(), msg: reestablish(1) };
    let (_, before) = setup.queue.pending().take();
    setup.say(send_shutdown(CHANNEL));
    assert!(setup.out().is_empty());
    setup.queue.release_messages(before.held);
    assert!(setup.out().is_empty(), "released by a commit that was taken before the message");
    // This message waits only for its turn.
    setup.say(resumes);
    assert!(setup.out().is_empty());
    setup.commit();
    assert_eq!(setup.out(), ["shutdown", "channel_reestablish"]);
    assert!(setup.out().is_empty());
}

#[test]
fn p9_a_closing_signed_releases_no_shutdown_before_our_funding_has_its_confirmations() {
    let setup = setup(ClosingState::Open);
    *setup.manager.missing_confirmations.lock() = Some(1);
    setup.gate.handle_shutdown(peer(), &shutdown(CHANNEL));
    setup.gate.handle_closing_signed(peer(), &closing_signed());
    setup.out();
    assert!(setup.heard().is_empty());
    *setup.manager.missing_confirmations.lock() = Some(0);
    setup.out();
    assert_eq!(setup.heard(), ["handle_shutdown"]);
}

#[test]
fn p9_no_connection_passes_a_channel_ready_before_our_funding_signed() {
    let setup = setup(ClosingState::Open);
    let signature = Signature::from_compact(&[1; 64]).unwrap();
    setup.gate.handle_funding_created(
        peer(),
        &msgs::FundingCreated {
            temporary_channel_id: OTHER,
            funding_txid: bitcoin::hashes::Hash::from_byte_array(CHANNEL.0),
            funding_output_index: 0,
            signature,
        },
    );
    assert_eq!(setup.heard(), ["handle_funding_created"]);
    let ready =
        msgs::ChannelReady { channel_id: CHANNEL, next_per_commitment_point: peer(), short_channel_id_alias: None };
    for _ in 0..2 {
        setup.gate.handle_channel_ready(peer(), &ready);
        assert!(setup.heard().is_empty() && setup.gate.is_dismissed(&peer()));
        setup.gate.peer_disconnected(peer());
    }
    let msg = msgs::FundingSigned { channel_id: CHANNEL, signature };
    setup.say(MessageSendEvent::SendFundingSigned { node_id: peer(), msg });
    setup.gate.get_and_clear_pending_msg_events();
    setup.gate.handle_channel_ready(peer(), &ready);
    assert_eq!(setup.heard(), ["handle_channel_ready"]);
}

#[test]
fn p7_a_close_that_has_begun_goes_on_without_confirmations() {
    let setup = setup(ClosingState::Negotiating);
    *setup.manager.missing_confirmations.lock() = Some(1);
    setup.gate.handle_closing_signed(peer(), &closing_signed());
    assert_eq!(setup.heard(), ["handle_closing_signed"]);
}

#[test]
fn ldk_sees_no_backup_of_a_peer_without_a_channel() {
    for (state, heard) in [(ClosingState::Unknown, &[][..]), (ClosingState::Open, &["handle_peer_storage"])] {
        let setup = setup(state);
        setup.gate.handle_peer_storage(peer(), msgs::PeerStorage { data: vec![0; 100] });
        assert_eq!(setup.heard(), heard);
    }
}

#[test]
fn our_shutdown_waits_for_our_answer_to_a_new_fee_rate() {
    let setup = setup(ClosingState::Open);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(1));
    setup.gate.handle_update_fee(peer(), &msgs::UpdateFee { channel_id: CHANNEL, feerate_per_kw: 1255 });
    let signature = Signature::from_compact(&[1; 64]).unwrap();
    let signed = msgs::CommitmentSigned { channel_id: CHANNEL, signature, htlc_signatures: vec![], funding_txid: None };
    setup.gate.handle_commitment_signed(peer(), &signed);
    setup.say(send_shutdown(CHANNEL));
    assert!(setup.out().is_empty());
    setup.commit();
    assert!(setup.out().is_empty(), "the shutdown has overtaken the answer");

    let msg = msgs::RevokeAndACK {
        channel_id: CHANNEL,
        per_commitment_secret: [1; 32],
        next_per_commitment_point: peer(),
        release_htlc_message_paths: vec![],
    };
    setup.say(MessageSendEvent::SendRevokeAndACK { node_id: peer(), msg });
    setup.say(updates());
    assert_eq!(setup.out(), ["revoke_and_ack", "updates"]);
    setup.commit();
    assert_eq!(setup.out(), ["shutdown"]);
}

#[test]
fn p2_a_policy_waits_for_its_commit() {
    let setup = setup(ClosingState::Open);
    let msg = channel_update(1);
    setup.say(MessageSendEvent::BroadcastChannelUpdate { msg: msg.clone() });
    setup.say(MessageSendEvent::SendChannelUpdate { node_id: peer(), msg });
    setup.say(updates());
    assert_eq!(setup.out(), ["updates"]);
    // The broadcast is also for other peers, so it survives the disconnect.
    setup.gate.peer_disconnected(peer());
    assert!(setup.out().is_empty());
    setup.commit();
    assert_eq!(setup.out(), ["policy for everyone"]);
}

/// Completing a message takes as long as the signer is unavailable, and LDK force-closes channels after some ticks.
#[test]
fn p7_no_tick_passes_while_a_message_is_completed() {
    #[derive(Clone)]
    struct Completes {
        queue: Arc<CommitQueue>,
        tick: Arc<Mutex<Option<JoinHandle<()>>>>,
    }

    impl GateHooks for Completes {
        fn complete(&self, _: &mut MessageSendEvent) {
            let queue = self.queue.clone();
            let tick = thread::spawn(move || drop(queue.lock_leaving()));
            thread::sleep(Duration::from_millis(20));
            assert!(!tick.is_finished(), "the tick did not wait");
            *self.tick.lock() = Some(tick);
        }
    }

    let setup = setup(ClosingState::Open);
    let completes = Completes { queue: setup.queue.clone(), tick: Arc::default() };
    let gate = MessageGate::with_hooks(setup.manager.clone(), setup.queue.clone(), Box::new(completes.clone()));
    setup.say(updates());
    assert_eq!(gate.get_and_clear_pending_msg_events().len(), 1);
    let tick = completes.tick.lock().take().unwrap();
    tick.join().unwrap();
}

#[test]
fn a_shutdown_waits_for_htlcs_that_are_not_acknowledged_and_lets_updates_pass() {
    let setup = setup(ClosingState::Open);
    setup.manager.unacknowledged.store(true, Ordering::SeqCst);
    setup.say(send_shutdown(CHANNEL));
    assert!(setup.out().is_empty());
    setup.commit();
    setup.say(updates());
    assert_eq!(setup.out(), ["updates"]);
    setup.manager.unacknowledged.store(false, Ordering::SeqCst);
    assert!(setup.out().is_empty(), "the acknowledgement is not durable yet");
    setup.commit();
    assert_eq!(setup.out(), ["shutdown"]);
}

#[test]
fn waiting_messages_are_dropped_when_the_peer_disconnects() {
    let setup = setup(ClosingState::Open);
    setup.say(send_shutdown(CHANNEL));
    setup.say(send_shutdown(OTHER));
    assert!(setup.out().is_empty());
    setup.gate.peer_disconnected(peer());
    setup.commit();
    assert!(setup.out().is_empty());
}

#[test]
fn channels_do_not_wait_for_each_other() {
    let setup = setup(ClosingState::Open);
    setup.say(send_shutdown(OTHER));
    setup.say(updates());
    assert_eq!(setup.out(), ["updates"]);
    setup.commit();
    assert_eq!(setup.out(), ["shutdown of another channel"]);
}

#[test]
fn p7_a_peer_that_finished_a_close_before_us_does_not_make_us_force_it() {
    let setup = setup(ClosingState::Negotiating);
    let unknown = msgs::ErrorMessage { channel_id: CHANNEL, data: "no such channel".to_owned() };
    setup.gate.handle_error(peer(), &unknown);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(0));
    assert!(setup.heard().is_empty());
    // The closing transaction has not come in time.
    setup.manager.height.fetch_add(finished_closes::PATIENCE_BLOCKS, Ordering::SeqCst);
    setup.gate.handle_error(peer(), &unknown);
    assert_eq!(setup.heard(), ["handle_error"]);
}

#[test]
fn unknown_channels_are_not_remembered() {
    let setup = setup(ClosingState::Unknown);
    // If the channel were remembered as resumed, its `shutdown` would wait.
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.gate.handle_shutdown(peer(), &shutdown(CHANNEL));
    assert_eq!(setup.heard(), ["handle_channel_reestablish", "handle_shutdown"]);
    // A channel that is closing is remembered until it is gone.
    let unknown = |channel_id| msgs::ErrorMessage { channel_id, data: "no such channel".to_owned() };
    *setup.manager.state.lock() = ClosingState::Negotiating;
    setup.gate.handle_error(peer(), &unknown(CHANNEL));
    assert_eq!(setup.gate.finished_closes.channels(), [CHANNEL]);
    *setup.manager.state.lock() = ClosingState::Unknown;
    setup.gate.handle_error(peer(), &unknown(OTHER));
    assert!(setup.gate.finished_closes.channels().is_empty());
}

#[test]
fn an_error_about_an_open_channel_reaches_ldk() {
    let setup = setup(ClosingState::Open);
    let error = msgs::ErrorMessage { channel_id: CHANNEL, data: "enough".to_owned() };
    setup.gate.handle_error(peer(), &error);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(0));
    assert_eq!(setup.heard(), ["handle_error", "handle_channel_reestablish"]);
}

#[test]
fn two_nodes_that_do_not_know_a_channel_do_not_tell_each_other_for_ever() {
    let setup = setup(ClosingState::Unknown);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(0));
    assert!(setup.heard().is_empty());
    // This peer knows the channel, and must learn that we do not.
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    assert_eq!(setup.heard(), ["handle_channel_reestablish"]);
}

#[test]
fn a_shutdown_on_a_new_connection_waits_until_the_peer_has_repeated_everything() {
    let setup = setup(ClosingState::Open);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.gate.handle_shutdown(peer(), &shutdown(CHANNEL));
    setup.out();
    assert_eq!(setup.heard(), ["handle_channel_reestablish"]);
    setup.repeated.0.store(true, Ordering::SeqCst);
    setup.out();
    assert_eq!(setup.heard(), ["handle_shutdown"]);
    setup.out();
    assert!(setup.heard().is_empty());
}

#[test]
fn a_closing_signed_ends_the_wait_for_repeated_messages() {
    let setup = setup(ClosingState::Open);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.gate.handle_shutdown(peer(), &shutdown(CHANNEL));
    setup.gate.handle_closing_signed(peer(), &closing_signed());
    assert_eq!(setup.heard(), ["handle_channel_reestablish", "handle_shutdown", "handle_closing_signed"]);
}

#[test]
fn a_deferred_shutdown_is_dropped_with_the_connection_and_later_ones_do_not_wait() {
    let setup = setup(ClosingState::Open);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.gate.handle_shutdown(peer(), &shutdown(CHANNEL));
    setup.gate.peer_disconnected(peer());
    setup.repeated.0.store(true, Ordering::SeqCst);
    setup.out();
    assert_eq!(setup.heard(), ["handle_channel_reestablish"]);
    // A channel that was opened on this connection has nothing to resume.
    setup.repeated.0.store(false, Ordering::SeqCst);
    setup.gate.handle_shutdown(peer(), &shutdown(OTHER));
    assert_eq!(setup.heard(), ["handle_shutdown"]);
}

/// A crash came after the signer had signed a closing transaction, and before the commit.
#[test]
fn p2_a_channel_whose_close_is_signed_is_closed_again_when_it_resumes() {
    let setup = setup(ClosingState::Open);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    assert_eq!(setup.heard(), ["handle_channel_reestablish"], "no close is signed");
    setup.repeated.1.store(true, Ordering::SeqCst);
    setup.gate.handle_channel_reestablish(peer(), &msgs::ChannelReestablish { channel_id: OTHER, ..reestablish(5) });
    assert_eq!(setup.heard(), ["handle_channel_reestablish"], "only the close of another channel is signed");
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    assert_eq!(setup.heard(), ["handle_channel_reestablish", "close"]);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.out();
    assert_eq!(setup.heard(), ["handle_channel_reestablish"], "it is being closed");
}

#[test]
fn a_channel_that_cannot_be_closed_again_at_once_is_closed_later_on_the_same_connection() {
    let setup = setup(ClosingState::Open);
    setup.repeated.1.store(true, Ordering::SeqCst);
    setup.manager.busy.store(true, Ordering::SeqCst);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.out();
    assert_eq!(setup.heard(), ["handle_channel_reestablish"]);
    setup.manager.busy.store(false, Ordering::SeqCst);
    setup.out();
    setup.out();
    assert_eq!(setup.heard(), ["close"]);
    // Once the peer has disconnected, there is nothing to close.
    *setup.manager.state.lock() = ClosingState::Open;
    setup.manager.busy.store(true, Ordering::SeqCst);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.gate.peer_disconnected(peer());
    setup.manager.busy.store(false, Ordering::SeqCst);
    setup.out();
    assert_eq!(setup.heard(), ["handle_channel_reestablish"]);
}

#[test]
fn a_channel_that_was_closing_at_a_takeover_is_closed_again_when_its_peer_resumes_it() {
    let setup = setup(ClosingState::Open);
    setup.queue.begin_close(CHANNEL, None);
    // The peer may have finished the close by now, and forgotten the channel.
    let unknown = msgs::ErrorMessage { channel_id: CHANNEL, data: "no such channel".to_owned() };
    setup.gate.handle_error(peer(), &unknown);
    setup.gate.handle_channel_reestablish(peer(), &reestablish(0));
    assert!(setup.heard().is_empty());
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    assert_eq!(setup.heard(), ["handle_channel_reestablish", "close"]);
}

/// The node does not advertise splicing. A peer that tries anyway gets a warning, and LDK never sees the message.
#[test]
fn a_splice_is_refused_before_ldk_sees_it() {
    let Setup { gate, manager, .. } = setup(ClosingState::Open);
    assert!(!gate.provided_init_features(peer()).supports_splicing());
    assert!(!gate.provided_node_features().supports_splicing());
    let splice = msgs::SpliceInit {
        channel_id: CHANNEL,
        funding_contribution_satoshis: -5000,
        funding_feerate_per_kw: 253,
        locktime: 0,
        funding_pubkey: peer(),
        require_confirmed_inputs: None,
    };
    gate.handle_splice_init(peer(), &splice);
    assert!(manager.hears.lock().is_empty());
    let out = gate.get_and_clear_pending_msg_events();
    let [MessageSendEvent::HandleError { node_id, action }] = out.as_slice() else { panic!("{out:?}") };
    let msgs::ErrorAction::DisconnectPeerWithWarning { msg } = action else { panic!("{action:?}") };
    assert_eq!((*node_id, msg.channel_id, msg.data.as_str()), (peer(), CHANNEL, "splicing is not supported"));
}

fn htlc(channel_id: ChannelId) -> msgs::UpdateAddHTLC {
    msgs::UpdateAddHTLC {
        channel_id,
        htlc_id: 0,
        amount_msat: 1000,
        payment_hash: PaymentHash([1; 32]),
        cltv_expiry: 500,
        skimmed_fee_msat: None,
        onion_routing_packet: msgs::OnionPacket {
            version: 0,
            public_key: Ok(peer()),
            hop_data: [0; 1300],
            hmac: [0; 32],
        },
        blinding_point: None,
        hold_htlc: None,
    }
}

/// The hook asks the signer about each HTLC's onion, so it must not see HTLCs of unknown channels.
#[test]
fn only_htlcs_of_the_senders_own_channels_reach_the_hook() {
    let setup = setup(ClosingState::Unknown);
    let looked_into = || setup.repeated.2.swap(0, Ordering::SeqCst);
    let ready =
        |channel_id| msgs::ChannelReady { channel_id, next_per_commitment_point: peer(), short_channel_id_alias: None };
    for channel in [CHANNEL, OTHER] {
        setup
            .gate
            .handle_channel_reestablish(peer(), &msgs::ChannelReestablish { channel_id: channel, ..reestablish(5) });
        setup.gate.handle_channel_ready(peer(), &ready(channel));
        setup.gate.handle_update_add_htlc(peer(), &htlc(channel));
    }
    assert_eq!(looked_into(), 0);

    *setup.manager.state.lock() = ClosingState::Open;
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    let stranger = SecretKey::from_slice(&[2; 32]).unwrap().public_key(&Secp256k1::new());
    setup.gate.handle_update_add_htlc(stranger, &htlc(CHANNEL));
    setup.gate.handle_update_add_htlc(peer(), &htlc(ChannelId([9; 32])));
    assert_eq!(looked_into(), 0);
    setup.gate.handle_update_add_htlc(peer(), &htlc(CHANNEL));
    setup.gate.handle_update_add_htlc(peer(), &htlc(OTHER));
    assert_eq!(looked_into(), 2);
    setup.gate.peer_disconnected(peer());
    setup.gate.handle_update_add_htlc(peer(), &htlc(CHANNEL));
    assert_eq!(looked_into(), 0, "it has to resume the channel first");
    assert_eq!(
        setup.heard().iter().filter(|name| **name == "handle_update_add_htlc").count(),
        7,
        "LDK sees all of them"
    );
}

/// LDK drops such an HTLC whatever its id, and keeps the channel open. The hook would keep it in place of a real one, and
/// the limits on forwards would then see a wrong next hop, or none.
#[test]
fn p9_an_htlc_after_stfu_does_not_reach_the_hook() {
    let setup = setup(ClosingState::Open);
    let reaches_hook = |channel| {
        setup.gate.handle_update_add_htlc(peer(), &htlc(channel));
        setup.repeated.2.swap(0, Ordering::SeqCst) == 1
    };
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    setup.gate.handle_stfu(peer(), &msgs::Stfu { channel_id: CHANNEL, initiator: true });
    assert!(reaches_hook(OTHER));
    assert!(setup.heard().contains(&"handle_stfu"));
    assert!(!reaches_hook(CHANNEL));
    assert!(setup.heard().is_empty(), "LDK may have ignored the stfu, and would then accept the HTLC");

    setup.gate.peer_disconnected(peer());
    setup.gate.handle_channel_reestablish(peer(), &reestablish(5));
    assert!(reaches_hook(CHANNEL));
}

/// A second `channel_reestablish` would make LDK close the channel.
#[tokio::test(start_paused = true)]
async fn ldk_sees_a_pending_channel_resumed_once_on_each_connection() {
    let setup = setup(ClosingState::Open);
    let init = Init { features: InitFeatures::empty(), networks: None, remote_network_address: None };
    let ready =
        msgs::ChannelReady { channel_id: PENDING, next_per_commitment_point: peer(), short_channel_id_alias: None };
    let answer = |number| {
        let msg = msgs::ChannelReestablish { channel_id: PENDING, ..reestablish(number) };
        setup.gate.handle_channel_reestablish(peer(), &msg);
    };
    // Each step, and whether it resumes the channel.
    for steps in [
        [("answer", 1), ("ready", 0), ("wait", 0)],
        [("ready", 1), ("wait", 0), ("answer", 0)],
        [("wait", 1), ("ready", 0), ("answer", 0)],
        [("wait", 1), ("wait", 0), ("differ", 0)],
        [("leave", 0), ("wait", 0), ("wait", 0)],
    ] {
        setup.gate.peer_connected(peer(), &init, true).unwrap();
        for (step, expected) in steps {
            match step {
                "answer" => answer(1),
                "differ" => answer(2),
                "ready" => setup.gate.handle_channel_ready(peer(), &ready),
                "leave" => setup.gate.peer_disconnected(peer()),
                _ => tokio::time::advance(pending_channels::PATIENCE).await,
            }
            let mut out = setup.gate.get_and_clear_pending_msg_events();
            setup.commit();
            out.extend(setup.gate.get_and_clear_pending_msg_events());
            assert_eq!(matches!(out[..], [MessageSendEvent::HandleError { .. }]), step == "differ");
            let resumed = setup.heard().into_iter().filter(|name| *name == "handle_channel_reestablish");
            assert_eq!(resumed.count(), expected, "{step} of {steps:?}");
        }
        setup.gate.peer_disconnected(peer());
    }
}
