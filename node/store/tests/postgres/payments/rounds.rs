//! A batch writes its payments, keys and parts in rounds of few statements. Schema 38 wrote each effect alone, so it is the
//! model: `rounds.sql` makes random batches, and compares all tables, with their numbers, events and ledger entries.

use holdfast_store::postgres::migrate;

use crate::server::Server;
use crate::upgrade::database_of_schema;

const BATCHES: i32 = 300;

#[tokio::test(flavor = "multi_thread")]
async fn rounds_write_the_same_as_one_effect_after_the_other() {
    let server = Server::quick().await;
    let admin = server.admin().await;
    database_of_schema(&admin, "former", 38).await;
    // These batches leave it null, as those of an earlier version do.
    admin.batch_execute("ALTER TABLE former.payment_keys ADD COLUMN kind text").await.unwrap();
    migrate(&server.config()).await.unwrap();
    admin.batch_execute(include_str!("rounds.sql")).await.unwrap();
    admin.batch_execute("SET jit = off; SELECT setseed(0.1)").await.unwrap();

    let mut refused = 0;
    for batch in 1..=BATCHES {
        let verdict: String = admin.query_one("SELECT compare_batch($1)", &[&batch]).await.unwrap().get(0);
        refused += i32::from(verdict != "committed");
    }
    assert!((1..BATCHES / 4).contains(&refused), "{refused} batches were refused");
}
