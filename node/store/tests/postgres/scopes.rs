//! A scope lists its own payments, and reads no others for that.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{
    Batch, Direction, Effect, ExpiredInvoices, KeyKind, PaymentChange, PaymentFilter, PaymentKind, PaymentOrder,
    PaymentStatus, Store,
};
use holdfast_proto::{node::v1::OwnedKind, scope::Scope};
use holdfast_store::postgres::{PgReader, migrate};

use crate::server::{Server, open, until};
use crate::store::payment;

const SCOPES: [&str; 3] = ["shop", "shop-2", "desk"];

/// What the test has committed. A payment is its id, and whether it is inbound.
#[derive(Default)]
struct History {
    payments: BTreeSet<(u8, bool)>,
    /// Each key's scope, kind and id.
    keys: BTreeMap<String, (&'static str, &'static str, u8)>,
    /// The offer of each payment that has one.
    offers: BTreeMap<u8, u8>,
}

impl History {
    fn key(&mut self, number: u32, scope: &'static str, kind: &'static str, id: u8) -> Effect {
        let key = format!("scope:{scope}:{kind}:{number}");
        self.keys.insert(key.clone(), (scope, kind, id));
        Effect::PaymentKey {
            key,
            request: [0; 32],
            payment_id: [id; 32],
            kind: if kind == "spend" { KeyKind::Attempt } else { KeyKind::Owner },
        }
    }

    /// Keys and payments come in any order, and share their few ids. Failures are retried.
    fn step(&mut self, number: u32, random: &mut fastrand::Rng) -> Option<Effect> {
        let (scope, id) = (random.choice(SCOPES)?, random.u8(..12));
        Some(match random.u8(..6) {
            0 | 1 => self.key(number, scope, random.choice(["invoice", "spend", "address"])?, id),
            2 => {
                let key = random.choice(self.keys.keys().filter(|key| !key.contains(":offer:")).collect::<Vec<_>>());
                Effect::KeyReleased { key: self.keys.remove_entry(&key?.clone())?.0 }
            }
            3 => {
                self.payments.insert((id, false));
                let status = random.choice([PaymentStatus::Pending, PaymentStatus::Failed])?;
                Effect::Payment(payment(id, Direction::Outbound, status))
            }
            4 => {
                self.payments.insert((id, true));
                Effect::Payment(payment(id, Direction::Inbound, PaymentStatus::Pending))
            }
            _ => {
                let id = id + 100;
                self.payments.insert((id, true));
                let offer = *self.offers.entry(id).or_insert(random.u8(200..203));
                let paid =
                    PaymentChange::of_hash([id; 32], Direction::Inbound, PaymentKind::Offer, PaymentStatus::Held);
                Effect::Payment(PaymentChange { offer_id: Some([offer; 32]), ..paid })
            }
        })
    }

    fn owns(&self, scope: &str, (id, is_inbound): (u8, bool)) -> bool {
        let has = |kind, id| self.keys.values().any(|key| *key == (scope, kind, id));
        match is_inbound {
            true => has("invoice", id) || self.offers.get(&id).is_some_and(|offer| has("offer", *offer)),
            false => has("spend", id),
        }
    }

    async fn check(&self, reader: &PgReader) {
        let list = async |filter: &PaymentFilter| {
            let rows = reader.payments(100, None, filter).await.unwrap();
            Vec::from_iter(rows.iter().map(|row| (row.payment_id[0], row.direction == Direction::Inbound)))
        };
        for name in SCOPES {
            let scope: Scope = name.parse().unwrap();
            for filter in [
                PaymentFilter::default(),
                PaymentFilter { direction: Some(Direction::Inbound), ..Default::default() },
                PaymentFilter { status: Some(PaymentStatus::Failed), ..Default::default() },
                PaymentFilter { kind: Some(PaymentKind::Bolt11), ..Default::default() },
                PaymentFilter {
                    payable: Some(ExpiredInvoices { through_s: 0, earlier: vec![] }),
                    ..Default::default()
                },
                PaymentFilter { order: PaymentOrder::CreatedAfter(3), ..Default::default() },
            ] {
                let mut own = list(&filter).await;
                own.retain(|payment| self.owns(name, *payment));
                let filter = PaymentFilter { scope: Some(scope.clone()), ..filter };
                assert_eq!(list(&filter).await, own, "{filter:?}");
            }
            let own = Vec::from_iter(self.payments.iter().filter(|payment| self.owns(name, **payment)));
            let filter = PaymentFilter { scope: Some(scope.clone()), ..Default::default() };
            assert_eq!(reader.payment_count(&filter).await.unwrap(), own.len() as i64);
            let ids = Vec::from_iter(self.payments.iter().map(|(id, _)| [*id; 32]));
            let invoices = reader.owned(&scope, OwnedKind::Invoice, &ids).await.unwrap();
            let own = own.into_iter().filter(|(_, is_inbound)| *is_inbound).map(|(id, _)| [*id; 32]);
            assert_eq!(BTreeSet::from_iter(invoices), own.collect());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scope_lists_what_its_keys_and_offers_give_it_also_after_the_migration() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, mut history) = (PgReader::of_primary(server.config()), History::default());
    let commit = async |effects| store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
    for (id, scope) in (200..).zip(SCOPES) {
        let (offer_id, offer, description) = ([id; 32], format!("lno1{id}"), String::new());
        let offer =
            Effect::OfferCreated { offer_id, offer, amount_msat: None, description, label: None, expires_at_s: None };
        commit(vec![offer, history.key(0, scope, "offer", id)]).await;
    }
    let mut random = fastrand::Rng::with_seed(1);
    for number in 1..=150 {
        commit(Vec::from_iter(history.step(number, &mut random))).await;
        if number % 5 == 0 {
            history.check(&reader).await;
        }
    }

    let without_payment =
        "SELECT FROM holdfast.scoped_payments WHERE sequence NOT IN (SELECT sequence FROM holdfast.payments)";
    assert!(server.admin().await.query(without_payment, &[]).await.unwrap().is_empty());

    let schema_37 = "DROP TABLE holdfast.scoped_payments, holdfast.block_proofs;
        ALTER TABLE holdfast.ledger DROP COLUMN idempotency_key CASCADE, DROP COLUMN label CASCADE,
            DROP COLUMN rebalance CASCADE, DROP COLUMN txid CASCADE;
        DROP FUNCTION holdfast.list_in_scopes, holdfast.scope_payment, holdfast.scope_key CASCADE;
        ALTER TABLE holdfast.payment_keys DROP COLUMN kind CASCADE;
        DELETE FROM holdfast.schema_addition WHERE version >= 38";
    server.admin().await.batch_execute(schema_37).await.unwrap();
    migrate(&server.config()).await.unwrap();
    history.check(&reader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scopes_page_costs_the_same_beside_ten_times_the_payments() {
    let server = Server::quick().await;
    migrate(&server.config()).await.unwrap();
    let admin = server.admin().await;
    let pages_read = async || {
        let sql = "SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read)::bigint
            FROM pg_statio_user_tables WHERE relname IN ('payments', 'payment_keys', 'scoped_payments')";
        admin.query_one(sql, &[]).await.unwrap().get::<_, i64>(0)
    };
    let offer = "INSERT INTO holdfast.offers (offer_id, offer, description) VALUES (sha256('o'), 'lno1', '');
        INSERT INTO holdfast.payment_keys (key, request, payment_id) VALUES ('scope:stall:offer:1', sha256(''), sha256('o'))";
    admin.batch_execute(offer).await.unwrap();
    let mut costs = Vec::new();
    for (first, last) in [(1, 2000), (2001, 20_000)] {
        // The shop has three old invoices, and the desk has stopped after the first half. The stall has an old invoice and a
        // busy offer. The exchange has all others.
        let rows = format!(
            "INSERT INTO holdfast.payments (payment_id, direction, kind, status, offer)
                SELECT sha256(int4send(n)), CASE n % 2 WHEN 0 THEN 'inbound' ELSE 'outbound' END,
                    CASE n % 10 WHEN 0 THEN 'offer' ELSE 'bolt11' END,
                    CASE WHEN n IN (2, 4, 1998, 1999) THEN 'pending' ELSE 'succeeded' END, CASE n % 10 WHEN 0 THEN 'lno1' END
                FROM generate_series({first}, {last}) AS n;
            INSERT INTO holdfast.payment_keys (key, request, payment_id)
                SELECT concat_ws(':', 'scope', CASE WHEN n IN (2, 4, 6) THEN 'shop' WHEN n = 8 THEN 'stall'
                    WHEN n < 1000 OR n BETWEEN 2001 AND 10000 THEN 'desk' ELSE 'exchange' END,
                    CASE n % 2 WHEN 0 THEN 'invoice' ELSE 'spend' END, n), sha256(''), sha256(int4send(n))
                FROM generate_series({first}, {last}) AS n WHERE n % 10 > 0"
        );
        admin.batch_execute(&rows).await.unwrap();
        admin.batch_execute("VACUUM ANALYZE").await.unwrap();
        admin.batch_execute("SELECT pg_stat_force_next_flush()").await.unwrap();
        let before = pages_read().await;

        let reader = PgReader::of_primary(server.config());
        let [inbound, outbound] = [Direction::Inbound, Direction::Outbound]
            .map(|direction| move || PaymentFilter { direction: Some(direction), ..Default::default() });
        let payable = Some(ExpiredInvoices { through_s: 0, earlier: vec![] });
        for (scope, filter, count) in [
            ("shop", inbound(), 3),
            ("shop", outbound(), 0),
            ("shop", PaymentFilter::default(), 3),
            ("shop", PaymentFilter { status: Some(PaymentStatus::Pending), ..inbound() }, 2),
            ("shop", PaymentFilter { order: PaymentOrder::SettledAfter(0), ..inbound() }, 1),
            ("stall", inbound(), 10),
            ("stall", PaymentFilter { kind: Some(PaymentKind::Bolt11), ..inbound() }, 1),
            ("desk", inbound(), 10),
            ("desk", PaymentFilter { status: Some(PaymentStatus::Succeeded), ..outbound() }, 10),
            ("exchange", PaymentFilter::default(), 10),
            ("exchange", PaymentFilter { status: Some(PaymentStatus::Pending), ..outbound() }, 1),
            ("exchange", PaymentFilter { payable, order: PaymentOrder::CreatedAfter(0), ..inbound() }, 1),
        ] {
            let filter = PaymentFilter { scope: scope.parse().ok(), ..filter };
            assert_eq!(reader.payments(10, None, &filter).await.unwrap().len(), count, "{filter:?}");
        }
        // The server adds a session's pages when that ends.
        drop(reader);
        until(&admin, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name LIKE 'holdfast-%-own')")
            .await;
        costs.push(pages_read().await - before);
    }
    assert!(costs[0] > 0 && costs[1] * 2 <= costs[0] * 3, "pages: {costs:?}");
}
