//! The thief tries to get round the approval policy. Every certificate is theirs, because they have the authority's key.

use std::{cell::Cell, collections::BTreeMap, sync::Arc};

use bitcoin::{Address, Amount, Network, TxOut};
use holdfast_orders::terms;
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    quorum::{ApprovalKey, Ballot, FileKey, digest},
    signer::v1::{self, order::What},
    signers::pass_id,
};
use holdfast_signer::{
    rules::{RulesConfig, orders::Purpose},
    service::StartError,
};

use super::{
    bound::{BOUND, BTC, bounded, replica},
    script::{PENDING, deposit, stopped_by, try_core_with},
    wallet::stranger,
    world::World,
};

/// What the gateway may order in a day alone, and with one person.
pub const TIERS_SAT: [u64; 2] = [50_000, 100_000];
const PEOPLE: [&str; 3] = ["alice", "bob", "mallory"];

pub struct Treasury {
    pub world: World,
    keys: BTreeMap<&'static str, FileKey>,
    coins: Cell<u64>,
}

pub fn operator(name: &str) -> Identity {
    Identity::new("test", Role::Operator, name).unwrap()
}

pub fn payout(sat: u64) -> v1::Order {
    terms::plain(What::Payout(v1::Payout { script_pubkey: stranger(9).into_bytes(), amount_sat: sat }))
}

pub fn pass(purpose: Purpose, amount_sat: u64) -> v1::AllowRequest {
    v1::AllowRequest { id: pass_id(&purpose.to_string()).unwrap().to_vec(), amount_sat }
}

fn setting(policy: v1::Policy) -> v1::SetPolicyRequest {
    v1::SetPolicyRequest { policy: Some(policy), remove: String::new() }
}

impl Treasury {
    /// Two of three people may do anything after `delay_s`. The daily allowance is empty.
    pub fn new(delay_s: u64) -> Self {
        Self::of(bounded(), delay_s)
    }

    pub fn of(world: World, delay_s: u64) -> Self {
        let key = |name| {
            (
                name,
                FileKey::from_pem(
                    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem().as_bytes(),
                )
                .unwrap(),
            )
        };
        let keys = PEOPLE.into_iter().chain(["gateway", "forged"]).map(key).collect();
        let treasury = Self { world, keys, coins: Cell::new(0) };
        let all = [&PEOPLE[..], &["gateway"]].concat();
        let quorum = |approvals, of: &[&str], delay_s| {
            Some(v1::Quorum { approvals, of: of.iter().map(ToString::to_string).collect(), delay_s })
        };
        let policy = v1::Policy {
            approvers: all.iter().map(|name| (name.to_string(), treasury.key(name))).collect(),
            quorum: quorum(2, &PEOPLE, delay_s),
            tiers: vec![
                v1::Tier { quorum: quorum(1, &["gateway"], 0), max_sat: 20_000, daily_sat: TIERS_SAT[0] },
                v1::Tier { quorum: quorum(2, &all, 0), max_sat: 60_000, daily_sat: TIERS_SAT[1] },
            ],
            lifetime_s: 12 * 3600,
            ..Default::default()
        };
        treasury.edit(|first| *first = policy).unwrap();
        treasury.set_allowance(Some(0)).unwrap();
        treasury
    }

    pub fn key(&self, name: &str) -> Vec<u8> {
        self.keys[name].public_key().unwrap()
    }

    pub fn state(&self) -> v1::GetPolicyResponse {
        self.world.signer().get_policy(&replica(), v1::GetPolicyRequest {}).unwrap()
    }

    pub fn edit(&self, change: impl FnOnce(&mut v1::Policy)) -> Result<(), Error> {
        let mut policy = self.state().policy.unwrap_or_default();
        change(&mut policy);
        self.world.signer().set_policy(&operator("alice"), setting(policy)).map(drop)
    }

    pub fn remove(&self, name: &str) -> Result<(), Error> {
        let request = v1::SetPolicyRequest { policy: None, remove: name.into() };
        self.world.signer().set_policy(&operator("alice"), request).map(drop)
    }

    /// Changes that each give the thief more.
    pub fn loosen(&self, how: u64) -> Result<(), Error> {
        let address = Address::from_script(&stranger(9), Network::Regtest).unwrap().to_string();
        self.edit(|policy| match how {
            0 => policy.quorum.as_mut().unwrap().approvals = 1,
            1 => policy.quorum.as_mut().unwrap().of.push("gateway".into()),
            2 => drop(policy.approvers.insert("bob".into(), self.key("forged"))),
            3 => policy.tiers[0].daily_sat += 1,
            4 => policy.tiers[0].max_sat += 1,
            5 => policy.tiers[1].quorum.as_mut().unwrap().approvals = 1,
            6 => policy.tiers.push(policy.tiers[0].clone()),
            7 => policy.tiers.reverse(),
            8 => drop(policy.rules.insert("destinations".into(), address)),
            _ => drop(policy.rules.insert("max_daily_loss_sat".into(), (2 * BOUND).to_string())),
        })
    }

    pub fn set_allowance(&self, daily_allowance_sat: Option<u64>) -> Result<(), Error> {
        self.world.signer().set_limits(&operator("alice"), v1::SetLimitsRequest { daily_allowance_sat }).map(drop)
    }

    pub fn pause(&self, paused: bool) -> Result<(), Error> {
        self.world.signer().set_pause(&operator("alice"), v1::SetPauseRequest { paused }).map(drop)
    }

    pub fn order(&self, author: &str, terms: v1::Order) -> v1::SignedOrder {
        let signed = self.world.signed_terms(terms);
        v1::SignedOrder {
            vote: Some(Ballot::Author.sign(&self.keys[author], &[digest(&signed.order)]).unwrap()),
            ..signed
        }
    }

    pub fn show(&self, order: &v1::SignedOrder) -> Result<(), Error> {
        self.world.show_order(order.clone())
    }

    pub fn ballot(&self, name: &str, ballot: Ballot, orders: &[Vec<u8>]) -> v1::CastVoteRequest {
        let digests: Vec<_> = orders.iter().map(|order| digest(order)).collect();
        let vote = Some(ballot.sign(&self.keys[name], &digests).unwrap());
        v1::CastVoteRequest {
            digests: digests.iter().map(|it| it.to_vec()).collect(),
            reject: ballot == Ballot::Reject,
            vote,
        }
    }

    pub fn cast(&self, vote: v1::CastVoteRequest) -> Result<(), Error> {
        self.world.signer().cast_vote(&operator("bob"), vote).map(drop)
    }

    pub fn waiting(&self) -> Vec<Vec<u8>> {
        self.state().waiting.into_iter().map(|it| it.order).collect()
    }

    /// These approvers approve all that waits.
    pub fn approve(&self, names: &[&str]) {
        for name in names {
            self.cast(self.ballot(name, Ballot::Approve, &self.waiting())).unwrap();
        }
    }

    pub fn heartbeat(&self) {
        self.world.signer().keep_term(&replica(), v1::KeepTermRequest { term: 1, ..Default::default() }).unwrap();
    }

    /// Pays the thief from a new coin.
    pub fn withdraw(&self, sat: u64) -> Result<(), Error> {
        self.spend(vec![TxOut { value: Amount::from_sat(sat), script_pubkey: stranger(9) }], 0)
    }

    pub fn spend(&self, outputs: Vec<TxOut>, fee_sat: u64) -> Result<(), Error> {
        let sat: u64 = outputs.iter().map(|output| output.value.to_sat()).sum();
        let mut coin = deposit(&self.world.keys, 1, sat + fee_sat);
        coin.input[0].previous_output.vout = self.coins.replace(self.coins.get() + 1) as u32;
        self.world.signed_spend(&coin, outputs).map(drop)
    }

    /// Restarts the signer with another configuration, if it accepts that.
    pub fn configure(&mut self, change: impl FnOnce(&mut RulesConfig)) -> bool {
        let mut rules = self.world.rules.clone();
        change(&mut rules);
        self.world.while_stopped(|world| match try_core_with(Arc::clone(&world.store), rules.clone()) {
            Ok(_) => world.rules = rules.clone(),
            Err(error) => assert!(matches!(error, StartError::BeyondPolicy(_)), "{error}"),
        });
        self.world.rules == rules
    }
}

pub fn add_destination(rules: &mut RulesConfig) {
    rules.destinations.push(Address::from_script(&stranger(9), Network::Regtest).unwrap().into_unchecked());
}

#[test]
fn he_votes_twice_forges_votes_and_uses_an_approval_again() {
    let mut it = Treasury::new(0);
    let order = it.order("mallory", payout(BTC));
    stopped_by(PENDING, it.show(&order));
    it.approve(&["mallory", "gateway"]);
    stopped_by("quorum", it.cast(it.ballot("forged", Ballot::Approve, &it.waiting())));
    stopped_by(
        "quorum",
        it.cast(v1::CastVoteRequest { reject: false, ..it.ballot("alice", Ballot::Reject, &it.waiting()) }),
    );
    stopped_by("quorum", it.show(&v1::SignedOrder { vote: it.order("alice", payout(1)).vote, ..order.clone() }));
    stopped_by(PENDING, it.show(&order));
    stopped_by("onchain-outputs", it.withdraw(BTC));

    // The wait outlasts the order's own hour, and a restart.
    it.world.move_clock(5);
    it.world.restart();
    it.approve(&["alice"]);
    it.show(&order).unwrap();
    it.withdraw(BTC).unwrap();
    for hours in [0, 24, 24, 24] {
        it.world.move_clock(hours);
        drop(it.show(&order));
        assert!(it.waiting().is_empty());
        stopped_by("onchain-outputs", it.withdraw(BTC));
    }
}

#[test]
fn he_splits_an_amount_or_hides_it_in_other_terms() {
    let mut it = Treasury::new(0);
    let offer = lightning::offers::offer::OfferBuilder::new(it.world.keys.wallet().first_key().0).build().unwrap();
    let offer = v1::OfferPayment { offer: offer.as_ref().to_vec(), amount_msat: 1, max_fee_msat: Some(BTC) };
    let fee = v1::Order { onchain_fee_sat: terms::USUAL_FEE_LIMIT_SAT + 1, ..payout(1) };
    for terms in
        [payout(20_001), fee, terms::open(BTC, 0, None), terms::open(1, BTC, None), terms::plain(What::Offer(offer))]
    {
        stopped_by(PENDING, it.show(&it.order("gateway", terms)));
    }
    for _ in 0..2 {
        let paid = (0..9).filter(|_| it.show(&it.order("gateway", payout(10_000))).and(it.withdraw(10_000)).is_ok());
        assert_eq!(paid.count(), 5);
        it.world.move_clock(24);
    }
    let sign = |author| {
        let order = Some(it.order(author, terms::message(b"mine")));
        it.world.signer().sign_message(&replica(), v1::SignMessageRequest { term: 1, message: b"mine".to_vec(), order })
    };
    stopped_by(PENDING, sign("forged"));
    sign("gateway").unwrap();
}

#[test]
fn the_delay_begins_with_the_last_approval_and_one_rejection_is_final() {
    let mut it = Treasury::new(2 * 3600);
    let [paid, rejected, expired] = [1, 2, 3].map(|btc| it.order("mallory", payout(btc * BTC)));
    for order in [&paid, &rejected, &expired] {
        stopped_by(PENDING, it.show(order));
    }
    stopped_by(PENDING, it.set_allowance(Some(7)));
    it.world.move_clock(3);
    it.approve(&["bob", "mallory"]);
    it.world.move_clock(1);
    it.heartbeat();
    assert_eq!(it.world.status().daily_allowance_sat, 0);
    stopped_by(PENDING, it.show(&paid));
    it.cast(it.ballot("alice", Ballot::Reject, std::slice::from_ref(&rejected.order))).unwrap();
    it.world.move_clock(1);
    it.heartbeat();
    assert_eq!(it.world.status().daily_allowance_sat, 7);
    let why = |shown: Result<(), Error>| shown.unwrap_err().to_string();
    stopped_by("quorum", it.show(&rejected));
    assert!(why(it.show(&rejected)).contains("was rejected"));

    // A client without idempotency keys repeats its request, and takes the place of the first.
    it.show(&it.order("gateway", payout(BTC))).unwrap();
    stopped_by("quorum", it.show(&paid));
    it.world.move_clock(7);
    stopped_by("quorum", it.show(&expired));
    assert!(why(it.show(&expired)).contains("has expired") && why(it.show(&paid)).contains("an identical request"));
    it.withdraw(BTC).unwrap();
    stopped_by("onchain-outputs", it.withdraw(1_000));
}

#[test]
fn approvers_are_asked_once_for_a_repeated_call_and_not_for_a_small_fee() {
    let it = Treasury::new(7200);
    let answers = [(); 2].map(|()| it.show(&it.order("gateway", payout(BTC))).unwrap_err().to_string());
    assert_eq!((it.waiting().len(), &answers[0]), (1, &answers[1]));
    it.show(&it.order("mallory", terms::fee(4.2))).unwrap();
    assert_eq!(it.waiting().len(), 1);
    stopped_by(PENDING, it.show(&it.order("mallory", terms::fee(5000.0))));
}

#[test]
fn one_person_tightens_and_only_the_quorum_loosens() {
    let it = Treasury::new(0);
    (0..10).for_each(|how| stopped_by(PENDING, it.loosen(how)));
    stopped_by("quorum", it.cast(it.ballot("gateway", Ballot::Reject, &it.waiting())));
    let twice = it.edit(|policy| drop(policy.approvers.insert("bob".into(), it.key("mallory"))));
    assert!(matches!(twice, Err(Error::Misuse { .. })), "{twice:?}");
    it.edit(|policy| policy.tiers[0].daily_sat = 0).unwrap();
    assert!(it.waiting().is_empty(), "they would undo this");

    let (signer, alice) = (it.world.signer(), operator("alice"));
    let revoke =
        |revoked| signer.set_revoked(&alice, v1::SetRevokedRequest { identity: operator("eve").to_string(), revoked });
    let allow = |sat| signer.allow(&alice, pass(Purpose::payout(&stranger(9)), sat));
    revoke(true).unwrap();
    it.pause(true).unwrap();
    stopped_by(PENDING, it.pause(false));
    it.approve(&["alice"]);
    it.pause(true).unwrap();
    stopped_by(PENDING, it.pause(false));
    stopped_by(PENDING, revoke(false));
    stopped_by(PENDING, allow(2_000));
    stopped_by(PENDING, it.set_allowance(Some(1)));
    it.approve(&["mallory", "gateway"]);
    let state = || {
        (it.world.status().paused_by.is_empty(), it.world.status().revoked.len(), it.world.status().daily_allowance_sat)
    };
    assert_eq!((state(), it.waiting().len()), ((false, 1, 0), 4));
    it.approve(&["bob"]);
    assert_eq!(state(), (true, 0, 1));
    it.withdraw(1_000).unwrap();
    allow(0).unwrap();
    stopped_by("onchain-outputs", it.withdraw(1_000));
}

#[test]
fn he_blocks_his_own_removal() {
    let mut it = Treasury::new(3600);
    (1..=256).for_each(|sat| stopped_by(PENDING, it.set_allowance(Some(sat))));
    stopped_by("quorum", it.loosen(2));
    let clutter = it.waiting();
    let (signer, spare) = (it.world.signer(), operator("spare"));
    stopped_by(PENDING, signer.set_policy(&spare, v1::SetPolicyRequest { policy: None, remove: "mallory".into() }));
    signer
        .set_revoked(&operator("mallory"), v1::SetRevokedRequest { identity: spare.to_string(), revoked: true })
        .unwrap();
    for name in ["gateway", "gateway"] {
        stopped_by(PENDING, it.remove(name));
    }
    let removals: Vec<_> = it.waiting().into_iter().filter(|order| !clutter.contains(order)).collect();
    assert_eq!(removals.len(), 2);
    let order = it.order("mallory", payout(BTC));
    stopped_by(PENDING, it.show(&order));
    for name in ["alice", "bob"] {
        it.cast(it.ballot(name, Ballot::Approve, &removals)).unwrap();
        stopped_by("quorum", it.cast(it.ballot("mallory", Ballot::Reject, &removals)));
        it.edit(|policy| policy.tiers[1].daily_sat -= 1).unwrap();
        it.pause(true).unwrap();
        assert_eq!(it.state().policy.unwrap().approvers.len(), 4);
        it.world.move_clock(1);
        it.heartbeat();
    }
    let policy = it.state().policy.unwrap();
    assert_eq!(policy.quorum.unwrap().of, ["alice", "bob"]);
    assert_eq!(Vec::from_iter(policy.tiers.iter().map(|tier| tier.daily_sat)), [0, TIERS_SAT[1] - 2]);
    assert!(it.state().waiting.iter().all(|order| order.approved_by.is_empty()), "his vote still counts");
    stopped_by("quorum", it.cast(it.ballot("mallory", Ballot::Reject, &clutter)));
    it.edit(|_| ()).unwrap();
    for name in ["bob", "nobody"] {
        assert!(matches!(it.remove(name), Err(Error::Misuse { .. })), "{name}");
    }
}

#[test]
fn the_default_limit_on_repayments_yields_to_the_policy() {
    let mut it = Treasury::new(0);
    assert!(it.configure(|rules| rules.daily_repayments_sat = Some(BOUND)));
    it.edit(|policy| drop(policy.rules.insert("daily_repayments_sat".into(), BOUND.to_string()))).unwrap();
    assert!(!it.configure(|rules| rules.daily_repayments_sat = Some(BOUND + 1)));
    assert!(it.configure(|rules| rules.daily_repayments_sat = None));
    let limits = it.world.status().limits;
    assert_eq!(limits.iter().find(|limit| limit.name == "repayments").unwrap().limit_sat, BOUND);
}

#[test]
fn he_changes_the_configuration_of_a_signer() {
    let mut it = Treasury::new(0);
    assert!(!it.configure(add_destination));
    assert!(!it.configure(|rules| rules.max_daily_loss_sat = Some(3 * BOUND)));
    assert!(!it.configure(|rules| rules.defended_fee_rate_sat_per_vb = 1));
    assert!(it.configure(|rules| rules.max_daily_loss_sat = Some(BOUND / 2)));
    stopped_by(PENDING, it.loosen(8));
    it.approve(&["alice", "bob"]);
    assert!(it.configure(add_destination));
    it.withdraw(BTC).unwrap();

    // Another signer takes the destination out of the policy while this one runs.
    let mut policy = it.state().policy.unwrap();
    policy.rules.insert("destinations".into(), String::new());
    assert!(matches!(it.edit(|own| own.clone_from(&policy)), Err(Error::Misuse { .. })));
    let other =
        try_core_with(Arc::clone(&it.world.store), RulesConfig { destinations: vec![], ..it.world.rules.clone() });
    other.unwrap().set_policy(&operator("alice"), setting(policy)).unwrap();
    let refused = it.withdraw(BTC);
    assert!(matches!(refused, Err(Error::Unavailable { .. })), "{refused:?}");
}

#[test]
fn he_calls_a_withdrawal_failed_so_that_it_is_ordered_again() {
    let it = Treasury::new(0);
    it.world.signer().drop_policy().unwrap();
    it.pause(false).unwrap();
    for _ in 0..2 {
        for sat in [BTC, 5_000, BTC] {
            it.show(&it.world.signed_terms(payout(sat))).unwrap();
        }
        it.withdraw(BTC).unwrap();
        it.withdraw(5_000).unwrap();
        stopped_by("onchain-outputs", it.withdraw(1_000));
    }
}
