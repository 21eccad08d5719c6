//! One seed's run: our node, its two peers and the chain, and the steps that move them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    mem,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bitcoin::{Amount, Block, Network, secp256k1::SecretKey};
use holdfast_chain::FeeEstimates;
use holdfast_hub::{Incoming, Outgoing};
use holdfast_wire::{bolt8::MAX_MESSAGE, message::decode};
use lightning::{
    chain::{BestBlock, Listen},
    events::Event,
    ln::msgs::{Init, OnionMessage},
    sign::KeysManager,
    types::payment::PaymentHash,
};

use super::{
    attacks::Hostility,
    peer::{Peer, Role},
    sockets::{Carried, Sockets},
    states::State,
    tally::Tally,
};
use crate::{
    bitcoind::Bitcoinds,
    chain::Chain,
    commits::{Order, Step},
    life::step,
    log::Log,
    net::Message,
    ours::{Ours, Surroundings, Witness},
    rng::Rng,
    signer::Signer,
    standby::Standby,
    store::Memory,
    world,
};

const ROLES: [Role; 2] = [Role::Hostile, Role::Customer];

pub struct Run<'a> {
    pub rng: Rng,
    pub ours: Ours,
    pub our_key: SecretKey,
    pub customer: Peer,
    pub hostile: Peer,
    pub hostility: Hostility,
    /// The customer's payments that are under way, each with a description.
    pub awaited: BTreeMap<PaymentHash, &'static str>,
    /// Our node's onion messages for the hostile peer.
    pub onion_replies: Vec<OnionMessage>,
    pub sockets: Sockets,
    pub around: Surroundings,
    pub chain: Arc<Mutex<Chain>>,
    pub log: Log,
    pub tally: &'a mut Tally,
    /// What the peer has done so far, for the report of a failure.
    moves: &'a mut Vec<String>,
    pub signer: Signer,
    /// A pause of the signer lasts until nothing moves.
    pub is_paused: bool,
    pub store: Memory,
    crashes: u64,
}

impl<'a> Run<'a> {
    /// Our node has coins, and a channel with the customer.
    pub fn new(seed: u64, log: Log, tally: &'a mut Tally, moves: &'a mut Vec<String>) -> Self {
        let mut rng = Rng::new(seed);
        let chain = Arc::new(Mutex::new(Chain::new()));
        (0..10).for_each(|_| chain.lock().unwrap().mine());
        let signer = Signer::with_allowance(rng.bytes(), world::rules());
        let around = Surroundings {
            progress: Default::default(),
            bitcoind: Bitcoinds::start(&chain),
            fees: Arc::new(FeeEstimates::new(Network::Regtest)),
            zero_conf_peers: BTreeSet::new(),
            burn_exempt_peers: BTreeSet::new(),
            monitor_writes: Default::default(),
        };
        let store = Memory::default();
        let ours = Ours::start(&around, signer.keys(0), &store, Standby::default(), Order::Right);
        let our_key = KeysManager::new(&signer.seed, 0, 0, true).get_node_secret_key();
        let has_separate_front = seed.is_multiple_of(4);
        let runtime = around.bitcoind.runtime.handle();
        let mut run = Self {
            sockets: Sockets::start(&our_key, ours.handlers().features(), has_separate_front, runtime),
            customer: Peer::new(Role::Customer, rng.bytes(), &chain, &log),
            hostile: Peer::new(Role::Hostile, rng.bytes(), &chain, &log),
            hostility: Hostility::default(),
            awaited: BTreeMap::new(),
            onion_replies: Vec::new(),
            crashes: 0,
            is_paused: false,
            moves,
            rng,
            ours,
            our_key,
            around,
            chain,
            log,
            tally,
            signer,
            store,
        };
        run.finish_updates();
        for _ in 0..8 {
            let (script, mut chain) = (run.ours.chain.wallet.new_address().script_pubkey(), run.chain.lock().unwrap());
            let tx = chain.fund(script, Amount::from_sat(5_000_000));
            chain.submit(&tx);
        }
        run.mine(1);
        run.open_for_customer();
        run
    }

    pub fn peer(&mut self, role: Role) -> &mut Peer {
        match role {
            Role::Customer => &mut self.customer,
            Role::Hostile => &mut self.hostile,
        }
    }

    /// Runs until nothing moves, even when the gate's and the forwards' waits have run out.
    pub fn quiesce(&mut self) {
        self.settle();
        self.broadcast();
        self.ours.life().pass(Duration::from_secs(3));
        self.ours.ask_signer_again();
        self.settle();
    }

    /// Runs until nothing moves while time stands still.
    pub fn settle(&mut self) {
        let mut was_busy = true;
        for _ in 0..1000 {
            self.connect(Role::Customer);
            let mut is_busy = false;
            for role in ROLES {
                is_busy |= self.exchange(role);
            }
            is_busy |= self.work();
            // LDK needs a second pass for the events that follow from an acknowledgement.
            if !is_busy && !was_busy {
                if !mem::take(&mut self.is_paused) {
                    return;
                }
                self.signer.set_paused(false);
                self.ours.ask_signer_again();
                is_busy = true;
            }
            was_busy = is_busy;
        }
        panic!("our node never comes to rest");
    }

    pub fn mine(&mut self, blocks: u32) {
        let fork = self.change_chain(|chain| (0..blocks).for_each(|_| chain.mine()));
        self.show_blocks(fork);
        self.settle();
    }

    /// Mines, and lets our node bid for its claims again.
    pub fn mine_and_claim(&mut self, blocks: u32) {
        self.mine(blocks);
        self.ours.node.repeat_claims(&self.ours.chain.events);
        self.commit_all();
    }

    /// Changes the chain, and tells only the peers. Returns the last block that has stayed.
    pub fn change_chain(&mut self, change: impl FnOnce(&mut Chain)) -> BestBlock {
        self.broadcast();
        let (tip, fork) = {
            let mut chain = self.chain.lock().unwrap();
            let tip = chain.tip();
            change(&mut chain);
            (tip, chain.fork_point(tip))
        };
        for role in ROLES.into_iter().filter(|_| fork != tip) {
            self.peer(role).ldk(|node| node.disconnect(fork));
        }
        for (block, height) in self.blocks_after(fork) {
            ROLES.into_iter().for_each(|role| _ = self.peer(role).ldk(|node| node.connect(&block, height)));
        }
        fork
    }

    /// Brings our node from `fork` to the tip, and lets nothing else run.
    pub fn show_blocks(&mut self, fork: BestBlock) {
        self.ours.keys.see(&self.chain);
        if self.ours.manager.current_best_block() != fork {
            self.ours.chain.blocks_disconnected(fork);
        }
        for (block, height) in self.blocks_after(fork) {
            self.ours.chain.block_connected(&block, height);
        }
        self.ours.chain.reached_tip();
    }

    fn blocks_after(&self, fork: BestBlock) -> Vec<(Block, u32)> {
        let chain = self.chain.lock().unwrap();
        (fork.height + 1..=chain.height()).map(|height| (chain.block(height).clone(), height)).collect()
    }

    pub fn note_move(&mut self, what: impl Debug) {
        self.log.note(|| format!("--- {what:?}"));
        self.moves.push(format!("{what:?}"));
    }

    /// Kills our leader. The next one must load what was committed.
    pub fn crash(&mut self) {
        self.log.note(|| "--- crash".into());
        self.crashes += 1;
        self.tally.crashes += 1;
        let ours = self.ours.id;
        ROLES.into_iter().for_each(|role| self.peer(role).hang_up(ours));
        self.ours.life = None;
        self.store.compacting.clear();
        let keys = self.signer.keys(self.crashes);
        self.ours = Ours::start(&self.around, keys, &self.store, Standby::default(), Order::Right);
        self.ours.chain.events.channels.fee_bumper.claims.wake();
        self.finish_updates();
        self.connect(Role::Customer);
        self.connect(Role::Hostile);
        self.hostility.progress.resuming = Some(State::Restarted);
    }

    pub fn connect(&mut self, role: Role) {
        if self.peer(role).is_connected {
            return;
        }
        // Nothing that was meant for the last connection may reach this one.
        self.fetch_our_messages();
        self.serve(role, None);
        let honest = self.peer(role).init();
        let init = if role == Role::Hostile { self.tamper(honest.clone()) } else { honest.clone() };
        if init != honest {
            self.hostile.socket = self.sockets.dial(&self.hostile.node.keys.get_node_secret_key(), &init);
            if self.hostile.socket.is_none() {
                return;
            }
        }
        let (ours, id) = (self.ours.id, self.peer(role).node.id);
        if !self.ours.handlers().connected(id, &decode(&init).unwrap(), true) {
            return assert_eq!(role, Role::Hostile, "our node refuses the customer");
        }
        let init = Init { features: self.ours.handlers().features(), networks: None, remote_network_address: None };
        self.peer(role).is_connected = true;
        self.peer(role).ldk(|node| node.handler.peer_connected(ours, &init, false).unwrap());
        if role == Role::Hostile {
            self.hostility.progress.resuming = Some(State::Reconnected);
        }
    }

    pub fn disconnect(&mut self, role: Role) {
        let (ours, id) = (self.ours.id, self.peer(role).node.id);
        if self.peer(role).is_connected {
            self.ours.disconnected(id);
            self.peer(role).hang_up(ours);
        }
    }

    /// Sends bytes over the peer's socket, and passes our node what the hub makes of them.
    pub fn send(&mut self, role: Role, bytes: &[u8]) -> Carried {
        let peer = if role == Role::Hostile { &mut self.hostile } else { &mut self.customer };
        let socket =
            peer.socket.take().or_else(|| self.sockets.dial(&peer.node.keys.get_node_secret_key(), &peer.init()));
        let socket = socket.expect("the hub refuses an honest init");
        let carried = self.sockets.carry(&socket, bytes);
        assert!(carried.is_open || role == Role::Hostile, "the customer has lost its connection");
        peer.socket = carried.is_open.then_some(socket);
        self.log.note(|| format!("{role:?} -> {:.600}", format!("{:?}", carried.message)));
        match carried.message.clone() {
            Some(Incoming::Channel(message)) => {
                self.ours.handlers().foresee(peer.node.id, carried.message.as_slice());
                self.ours.handlers().receive(peer.node.id, message);
            }
            Some(Incoming::Onion(message)) => self.ours.handlers().receive_onion(peer.node.id, &message),
            _ => {}
        }
        carried
    }

    pub fn commit_all(&mut self) {
        while self.commit_step() {}
    }

    /// Delivers what waits on one link. Returns whether there was anything.
    fn exchange(&mut self, role: Role) -> bool {
        let mut is_busy = !self.peer(role).to_peer.is_empty();
        self.serve(role, None);
        while let Some(message) = self.peer(role).to_peer.pop_front() {
            self.log.note(|| format!("{role:?} <- {:.600}", format!("{message:?}")));
            match message {
                Message::Disconnect => self.disconnect(role),
                Message::Sent(_) if role == Role::Customer => self.serve(role, Some(message)),
                Message::Sent(message) => {
                    if !self.hostility.points.intercept(&message, &mut self.hostile.to_ours) {
                        let message = self.mislead(message);
                        self.serve(role, Some(Message::Sent(message.clone())));
                        self.keep_commitment(&message);
                    }
                }
            }
        }
        is_busy |= !self.peer(role).to_ours.is_empty();
        match role {
            Role::Hostile => self.send_hostile_messages(),
            Role::Customer => {
                while let Some(bytes) = self.customer.to_ours.pop_front() {
                    self.send(role, &bytes);
                }
            }
        }
        is_busy
    }

    fn serve(&mut self, role: Role, message: Option<Message>) {
        let ours = self.ours.id;
        for event in self.peer(role).work(message.map(|message| (ours, message))) {
            if let (Role::Customer, Event::ChannelClosed { reason, .. }) = (role, &event) {
                panic!("the customer's channel has closed: {reason}");
            }
            self.judge(&event);
        }
    }

    /// One pass of each of our node's loops. Returns whether they did anything.
    fn work(&mut self) -> bool {
        let (node, events, witness) = (self.ours.node.clone(), self.ours.chain.events.clone(), self.ours.witness());
        node.payments.forwards.screening.decide(
            &*self.ours.manager,
            &self.ours.queue,
            &node.payments.sending.accepted.kv,
        );
        step(pin!(node.payments.receiving.receive_ours()));
        if step(pin!(events.channels.fee_bumper.claims.woken())) {
            node.repeat_claims(&events);
        }
        node.handle_events(&witness, &events.onion_messenger, || ());
        let mut is_busy = self.judge_all(&witness);
        is_busy |= self.fetch_our_messages();
        while self.commit_step() {
            is_busy = true;
            self.between_steps();
        }
        is_busy | self.fetch_our_messages()
    }

    fn commit_step(&mut self) -> bool {
        let commits = &mut self.ours.commits;
        commits.commit_step(&mut self.store) != Step::Nothing || commits.acknowledge_step() != Step::Nothing
    }

    /// Returns whether there were any.
    fn fetch_our_messages(&mut self) -> bool {
        let all = self.ours.outgoing();
        let is_busy = !all.is_empty();
        for outgoing in all {
            let Outgoing::To { peer: id, messages, hang_up } = outgoing.into() else { continue };
            let mut peers = [&mut self.customer, &mut self.hostile].into_iter();
            let Some(peer) = peers.find(|peer| peer.node.id == id && peer.is_connected) else { continue };
            let hangs_up = hang_up || messages.iter().any(|bytes| bytes.len() > MAX_MESSAGE);
            peer.to_peer.extend(messages.iter().filter_map(|bytes| Incoming::decode(bytes)).map(Message::Sent));
            peer.to_peer.extend(hangs_up.then_some(Message::Disconnect));
        }
        while let Some(message) = self.ours.handlers().outgoing_onion(self.hostile.node.id) {
            self.onion_replies.push(message);
        }
        is_busy
    }

    /// A new leader does this before it accepts peers.
    fn finish_updates(&mut self) {
        let (node, witness) = (self.ours.node.clone(), self.ours.witness());
        let mut finishing = pin!(node.finish_updates(&witness));
        while !step(finishing.as_mut()) {
            self.commit_all();
        }
        self.judge_all(&witness);
    }

    fn judge_all(&mut self, witness: &Witness) -> bool {
        let events = witness.seen.take();
        events.iter().for_each(|(event, _)| self.judge(event));
        !events.is_empty()
    }

    fn broadcast(&self) {
        self.ours.empty_outbox(&self.around.bitcoind);
    }
}
