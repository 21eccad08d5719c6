//! Ann uses Lightning and Ben the chain, while the parts fail. The judge is what alice and bitcoind have received.

use std::fs;

use anyhow::Result;
use bitcoin::{Address, Amount, Network, Script};
use holdfast_local::Probe;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    PROMPT,
    coins::scan,
    onchain::{Held, mempool},
};
use serde_json::{Value, json};

use super::Exchange;
use crate::gateways::tracking::hash;

#[tokio::test(flavor = "multi_thread")]
async fn the_python_back_end_pays_and_credits_once() -> Result<()> {
    play("python").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make examples-test"]
async fn the_typescript_back_end_pays_and_credits_once() -> Result<()> {
    play("typescript").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go: make examples-test"]
async fn the_go_back_end_pays_and_credits_once() -> Result<()> {
    play("go").await
}

async fn play(language: &str) -> Result<()> {
    let exchange = Exchange::start(language).await?;
    let mut story = Story { exchange: &exchange, withdrawals: Vec::new(), deposited_sat: [0; 2] };
    story.deposit_by_lightning(150_000).await?;
    story.deposit_on_chain(900_000).await?;
    story.balances_agree().await?;
    story.reorganise_deposit().await?;
    story.refund_what_fails().await?;
    story.pay_another_customer_after_a_pause().await?;

    // These two stay open through the next faults, so the back end keeps repeating them.
    exchange.scene.unconfirmed_payment(&story.withdraw_on_chain("unconfirmed").await?).await?;
    let held = story.hold("held").await?;
    story.kill_gateway_and_leader().await?;
    story.revoke_token(held).await?;
    story.restore_database().await?;
    story.judge().await
}

const CUSTOMERS: [&str; 2] = ["ann", "ben"];
const LIGHTNING_SAT: u64 = 5000;
const ONCHAIN_SAT: u64 = 30_000;

struct Story<'a> {
    exchange: &'a Exchange,
    withdrawals: Vec<Withdrawal>,
    /// What each of the [`CUSTOMERS`] has sent, less what they have spent on paying other customers.
    deposited_sat: [u64; 2],
}

struct Withdrawal {
    id: &'static str,
    is_lightning: bool,
    destination: String,
    sat: u64,
}

impl Story<'_> {
    /// Ben's only deposit leaves the chain, and confirms again.
    async fn reorganise_deposit(&self) -> Result<()> {
        let Exchange { scene, events, .. } = self.exchange;
        scene.bitcoind().reorganise(6).await?;
        scene.synced().await?;
        let has_heard = async || {
            let events = events.lock().unwrap();
            Ok(Probe::when(events.iter().any(|it| it["type"] == "deposit.taken_back"), (), || format!("{events:?}")))
        };
        scene.wait_for("the back end to hear of the reorganisation", PROMPT, has_heard).await?;
        self.exchange.has_balance("ben", 0).await?;
        scene.mine(6).await?;
        self.balances_agree().await
    }

    async fn refund_what_fails(&mut self) -> Result<()> {
        let alice = self.exchange.scene.alice();
        let paid = self.withdraw_by_lightning("first").await?;
        self.ends("first", "paid").await?;
        self.withdraw("same-invoice", true, paid, LIGHTNING_SAT).await?;
        self.withdraw("understated", true, alice.invoice(LIGHTNING_SAT * 1000, "").await?, 1).await?;
        self.withdraw("no-address", false, "bcrt1nowhere".into(), ONCHAIN_SAT).await?;
        alice.fail(self.hold("returned").await?.hash).await?;
        for id in ["same-invoice", "understated", "no-address", "returned"] {
            self.ends(id, "refunded").await?;
        }

        // Neither an id that is in use nor an overdraft gets into the books.
        for (id, sat) in [("first", 1), ("overdraft", 1_000_000)] {
            let request = Withdrawal { id, is_lightning: true, destination: String::new(), sat }.request();
            assert_eq!(self.exchange.backend.rest.call("POST /withdrawals", request).await?.0, 400, "{id}");
        }
        Ok(())
    }

    /// Ann and Ben withdraw to Cleo's invoice and address, while the signers are paused.
    async fn pay_another_customer_after_a_pause(&mut self) -> Result<()> {
        let exchange = self.exchange;
        let scene = &exchange.scene;
        let request = json!({ "customer": "cleo", "amount_msat": (LIGHTNING_SAT * 1000).to_string() });
        let invoice = exchange.ask("POST /invoices", request, "invoice").await?;
        let address = exchange.ask("POST /addresses", json!({ "customer": "cleo" }), "address").await?;
        scene.in_flight(0).await?;
        scene.ok(&["signer", "pause"]);
        let first = self.withdrawals.len();
        self.withdraw("internal", true, invoice, LIGHTNING_SAT).await?;
        self.withdraw("internal-onchain", false, address.clone(), ONCHAIN_SAT).await?;
        self.fails_again("internal").await?;
        self.fails_again("internal-onchain").await?;
        scene.ok(&["signer", "resume"]);

        self.ends("internal", "paid").await?;
        exchange.has_balance("cleo", LIGHTNING_SAT).await?;
        scene.unconfirmed_payment(&address.parse::<Address<_>>()?.assume_checked()).await?;
        scene.mine(6).await?;
        self.ends("internal-onchain", "paid").await?;
        exchange.has_balance("cleo", LIGHTNING_SAT + ONCHAIN_SAT).await?;
        // The judge asks only outsiders what they have received.
        for (left_sat, internal) in self.deposited_sat.iter_mut().zip(self.withdrawals.split_off(first)) {
            *left_sat -= internal.sat + internal.fee_sat();
        }
        self.balances_agree().await
    }

    async fn kill_gateway_and_leader(&mut self) -> Result<()> {
        let Exchange { scene, gateway, .. } = self.exchange;
        gateway.process().kill()?;
        self.withdraw_by_lightning("no-gateway").await?;
        let address = self.withdraw_on_chain("no-gateway-onchain").await?;
        self.fails_again("no-gateway-onchain").await?;
        gateway.start().await?;
        scene.take_over().await?;
        self.ends("no-gateway", "paid").await?;
        scene.unconfirmed_payment(&address).await.map(drop)
    }

    /// The payment succeeds while the back end hears only refusals.
    async fn revoke_token(&self, held: Held) -> Result<()> {
        let Exchange { scene, gateway, backend, folder, .. } = self.exchange;
        let file = folder.join("token");
        let macaroon = String::from_utf8_lossy(&hex::decode(fs::read(&file)?)?).into_owned();
        let id = &macaroon[macaroon.find("spend-").unwrap()..][.."spend-".len() + 12];
        gateway.command(&["token", "revoke", id]).run()?;
        self.fails_again("held").await?;
        // Under this token, the open withdrawals would have other keys.
        fs::write(&file, gateway.token("spend", &["--scope", "other"])?)?;
        backend.process.logged("another scope", PROMPT).await?;
        scene.alice().claim(held.preimage, LIGHTNING_SAT * 1000).await?;
        // This token can look up, but each of its retries is refused.
        fs::write(&file, gateway.token("read", &[])?)?;
        self.ends("held", "paid").await?;
        Ok(fs::write(&file, gateway.token("spend", &[])?)?)
    }

    /// The node forgets two deposits, and two paid withdrawals that are still open in the books.
    async fn restore_database(&mut self) -> Result<()> {
        let Exchange { scene, backend, events, .. } = self.exchange;
        scene.in_flight(0).await?;
        scene.stop_replicas()?;
        let backup = scene.postgres().back_up().await?;
        scene.start_replicas().await?;
        scene.channels_usable(1).await?;
        let deposit = self.deposit_by_lightning(20_000).await?;
        self.deposit_on_chain(70_000).await?;
        let held = self.hold("lost").await?;
        scene.unconfirmed_payment(&self.withdraw_on_chain("lost-onchain").await?).await?;
        self.balances_agree().await?;
        backend.process.kill()?;
        scene.alice().claim(held.preimage, LIGHTNING_SAT * 1000).await?;
        scene.in_flight(0).await?;

        scene.stop_replicas()?;
        scene.postgres().restore(&backup).await?;
        scene.start_replicas().await?;
        // The manual starts the programs only after `accept-loss`. An earlier start must do no harm.
        backend.start().await?;
        let waiting = self.withdraw_on_chain("during-recovery").await?;
        self.fails_again("during-recovery").await?;
        scene.ok(&["database", "accept-loss", "--yes"]);
        self.ends("lost", "paid").await?;
        scene.mine(1).await?;
        let is_repeated = async || {
            let request = v1::GetWithdrawalRequest { idempotency_key: "lost-onchain".into() };
            let found = scene.leader().await?.1.get_withdrawal(request).await;
            Ok(Probe::when(found.is_ok(), (), || format!("{found:?}")))
        };
        scene.wait_for("the back end to repeat the lost withdrawal", PROMPT, is_repeated).await?;
        scene.ok(&["database", "decide", "--rest", "--failed"]);
        scene.unconfirmed_payment(&waiting).await?;

        let is_reported_again = async || {
            let events = events.lock().unwrap();
            let is_it =
                |it: &&Value| it["type"] == "payment.succeeded" && it["data"]["payment"]["payment_hash"] == *deposit;
            let mut ids: Vec<_> = events.iter().filter(is_it).map(|it| &it["data"]["sequence"]).collect();
            ids.dedup();
            Ok(Probe::when(ids.len() > 1, (), || format!("{ids:?}")))
        };
        scene.wait_for("a second event for the lost deposit", 2 * PROMPT, is_reported_again).await?;
        // Events come in order, so the lost on-chain deposit is reported again before this one.
        self.deposit_on_chain(1000).await?;
        for id in ["unconfirmed", "no-gateway-onchain", "lost-onchain", "during-recovery"] {
            self.ends(id, "paid").await?;
        }
        Ok(())
    }

    /// Each destination has received exactly what the books call paid.
    async fn judge(&self) -> Result<()> {
        let scene = &self.exchange.scene;
        let unconfirmed = mempool(scene.bitcoind()).await?;
        for Withdrawal { id, is_lightning, destination, .. } in &self.withdrawals {
            let mut booked_msat = Vec::new();
            for withdrawal in self.withdrawals.iter().filter(|it| it.destination == *destination) {
                if self.state(withdrawal).await? == "paid" {
                    booked_msat.push(withdrawal.sat * 1000);
                }
            }
            let mut received_msat = Vec::new();
            if *is_lightning {
                received_msat = scene.alice().received_msat(hash(destination));
            } else if let Ok(address) = destination.parse::<Address<_>>() {
                let coins = scan(scene.bitcoind(), json!([format!("addr({destination})")])).await?;
                for coin in coins["unspents"].as_array().unwrap() {
                    received_msat.push(Amount::from_btc(coin["amount"].as_f64().unwrap())?.to_sat() * 1000);
                }
                let script = address.assume_checked().script_pubkey();
                let outputs = unconfirmed.iter().flat_map(|tx| &tx.output).filter(|it| it.script_pubkey == script);
                received_msat.extend(outputs.map(|output| output.value.to_sat() * 1000));
            }
            assert_eq!(received_msat, booked_msat, "{id}");
        }
        self.balances_agree().await
    }

    /// Waits until each customer has their deposits, less the withdrawals that are not refunded.
    async fn balances_agree(&self) -> Result<()> {
        for (customer, mut sat) in CUSTOMERS.into_iter().zip(self.deposited_sat) {
            for withdrawal in self.withdrawals.iter().filter(|it| it.customer() == customer) {
                if self.state(withdrawal).await? != "refunded" {
                    sat -= withdrawal.sat + withdrawal.fee_sat();
                }
            }
            self.exchange.has_balance(customer, sat).await?;
        }
        Ok(())
    }

    /// Returns the payment hash.
    async fn deposit_by_lightning(&mut self, sat: u64) -> Result<String> {
        let scene = &self.exchange.scene;
        let request = json!({ "customer": "ann", "amount_msat": (sat * 1000).to_string() });
        let invoice = self.exchange.ask("POST /invoices", request, "invoice").await?;
        scene.settle(scene.alice(), &invoice).await?;
        scene.in_flight(0).await?;
        self.deposited_sat[0] += sat;
        Ok(hash(&invoice).to_string())
    }

    async fn deposit_on_chain(&mut self, sat: u64) -> Result<()> {
        let scene = &self.exchange.scene;
        let address = self.exchange.ask("POST /addresses", json!({ "customer": "ben" }), "address").await?;
        scene.bitcoind().pay(&[(address.parse::<Address<_>>()?.assume_checked(), Amount::from_sat(sat))]).await?;
        self.deposited_sat[1] += sat;
        scene.mine(6).await
    }

    /// Returns alice's invoice.
    async fn withdraw_by_lightning(&mut self, id: &'static str) -> Result<String> {
        let invoice = self.exchange.scene.alice().invoice(LIGHTNING_SAT * 1000, id).await?;
        self.withdraw(id, true, invoice.clone(), LIGHTNING_SAT).await?;
        Ok(invoice)
    }

    /// Withdraws to a hold invoice, and waits until alice holds the payment.
    async fn hold(&mut self, id: &'static str) -> Result<Held> {
        let scene = &self.exchange.scene;
        let held = Held::new(LIGHTNING_SAT);
        let invoice = scene.alice().hold_invoice(LIGHTNING_SAT * 1000, held.hash).await?;
        self.withdraw(id, true, invoice, LIGHTNING_SAT).await?;
        let has_arrived = async || Ok(Probe::when(scene.alice().holds(held.hash), (), || self.log_tail()));
        scene.wait_for(&format!("alice to hold {id}"), PROMPT, has_arrived).await?;
        Ok(held)
    }

    /// Returns the payee, whose coins nobody spends.
    async fn withdraw_on_chain(&mut self, id: &'static str) -> Result<Address> {
        let address = Address::p2wsh(Script::from_bytes(id.as_bytes()), Network::Regtest);
        self.withdraw(id, false, address.to_string(), ONCHAIN_SAT).await?;
        Ok(address)
    }

    async fn withdraw(&mut self, id: &'static str, is_lightning: bool, destination: String, sat: u64) -> Result<()> {
        let withdrawal = Withdrawal { id, is_lightning, destination, sat };
        self.state(&withdrawal).await?;
        self.withdrawals.push(withdrawal);
        Ok(())
    }

    /// The first call orders the withdrawal.
    async fn state(&self, withdrawal: &Withdrawal) -> Result<String> {
        self.exchange.ask("POST /withdrawals", withdrawal.request(), "state").await
    }

    async fn ends(&self, id: &str, expected: &str) -> Result<()> {
        let withdrawal = self.withdrawals.iter().find(|it| it.id == id).unwrap();
        let has_ended = async || {
            let state = self.state(withdrawal).await?;
            Ok(Probe::when(state != "open", state, || self.log_tail()))
        };
        let state = self.exchange.scene.wait_for(&format!("{id} to end"), PROMPT, has_ended).await?;
        assert_eq!(state, expected, "{id}: {}", self.log_tail());
        Ok(())
    }

    /// Waits until the back end logs another failed attempt for this withdrawal.
    async fn fails_again(&self, id: &str) -> Result<()> {
        let line = format!("withdrawal {id} stays open");
        let count = || fs::read_to_string(self.exchange.backend.process.log()).map(|log| log.matches(&line).count());
        let before = count()?;
        let has_failed = async || Ok(Probe::when(count()? > before, (), || self.log_tail()));
        self.exchange.scene.wait_for(&format!("an attempt of {id} to fail"), PROMPT, has_failed).await
    }

    fn log_tail(&self) -> String {
        self.exchange.backend.process.log_tail(8)
    }
}

impl Withdrawal {
    fn request(&self) -> Value {
        json!({
            "id": self.id,
            "customer": self.customer(),
            "kind": if self.is_lightning { "lightning" } else { "onchain" },
            "destination": self.destination,
            "amount_msat": (self.sat * 1000).to_string(),
            "fee_msat": (self.fee_sat() * 1000).to_string(),
        })
    }

    fn customer(&self) -> &'static str {
        if self.is_lightning { "ann" } else { "ben" }
    }

    fn fee_sat(&self) -> u64 {
        if self.is_lightning { 100 } else { 20_000 }
    }
}
