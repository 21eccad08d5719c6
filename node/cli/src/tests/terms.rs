//! What the orders of opens, fees, messages and `wallet send-all` allow.

use holdfast_proto::signer::v1::{Order, SignedOrder};

use super::*;

const ADDRESS: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";

fn terms(signed: &[u8]) -> Order {
    Order::decode(&SignedOrder::decode(signed).unwrap().order[..]).unwrap()
}

#[tokio::test]
async fn opens_chosen_fees_and_messages_come_with_orders() {
    let id = "ab".repeat(32);
    let open: v1::OpenChannelRequest =
        asks(&format!("channel open {NODE} 900000sat --fee-rate 2"), "open_channel").await;
    let close: v1::CloseChannelRequest = asks(&format!("channel close {id} --fee-rate 3"), "close_channel").await;
    let bump: v1::BumpTransactionRequest = asks(&format!("wallet bump {id} --fee-rate 20"), "bump_transaction").await;
    let allowed =
        [open.order, close.order, bump.order].map(|it| terms(&it)).map(|it| (it.funding_sat, it.onchain_fee_sat));
    assert_eq!(allowed, [(900_000, 1000), (0, 1500), (0, 10_000)]);
    for (flags, fee_sat) in [("", 150_000), ("--fee-rate 4", 2000), ("--fee-rate 4 --max-fee 700sat", 700)] {
        let send: v1::SendCoinsRequest = asks(&format!("wallet send {ADDRESS} 5000sat {flags}"), "send_coins").await;
        assert_eq!(terms(&send.order).onchain_fee_sat, fee_sat);
    }
    for (flags, fee_sat) in [("--fee-rate 2", 68_088), ("--fee-rate 2 --max-coins 10", 1448), ("--max-fee 700sat", 700)]
    {
        let merge: v1::ConsolidateCoinsRequest =
            asks(&format!("wallet consolidate {flags}"), "consolidate_coins").await;
        assert_eq!(terms(&merge.order).onchain_fee_sat, fee_sat);
    }
    let sign: v1::SignMessageRequest = asks("sign-message abc", "sign_message").await;
    assert!(hex::encode(terms(&sign.order).message_hash).starts_with("ba7816bf8f01cfea"));
}

#[tokio::test]
async fn sending_everything_orders_only_what_the_wallet_has() {
    let balance =
        v1::GetBalanceResponse { onchain_spendable_sat: 9000, onchain_reserve_sat: 2000, ..Default::default() };
    let (trust, fake) = (Trust::new(), Fake::leading().answers("get_balance", &balance));
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let line = |most| ["wallet", "send-all", ADDRESS, "--yes", "--at-most", most];
    assert_eq!(operate(&trust, &[&endpoint], &line("6999sat")).await.unwrap_err().exit, Exit::Data);
    assert_eq!(asked.count(), 1);
    operate(&trust, &[&endpoint], &line("7000sat")).await.unwrap();
    let (_, request) = asked.take::<v1::SendCoinsRequest>();
    assert_eq!((request.amount_sat, terms(&request.order).what), (None, orders::payout(ADDRESS, 7000)));

    // A repeat gets its first answer although the wallet has more again, and allows nothing new.
    operate(&trust, &[&endpoint], &[&line("6999sat")[..], &["--idempotency-key", "sweep"]].concat()).await.unwrap();
    let (_, repeat) = asked.take::<v1::SendCoinsRequest>();
    assert_eq!((repeat.max_fee_sat, terms(&repeat.order).what), (Some(0), orders::payout(ADDRESS, 0)));
}

#[tokio::test]
async fn a_command_that_is_repeated_with_its_key_signs_the_same_order() {
    let (trust, fake) = (Trust::new(), Fake::leading());
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let commands: [(String, &dyn Fn() -> Vec<u8>); 3] = [
        (format!("payment keysend {NODE} 5sat"), &|| asked.take::<v1::SendKeysendRequest>().1.order),
        (format!("channel open {NODE} 900000sat"), &|| asked.take::<v1::OpenChannelRequest>().1.order),
        (format!("wallet bump {} --fee-rate 20", "ab".repeat(32)), &|| {
            asked.take::<v1::BumpTransactionRequest>().1.order
        }),
    ];
    for (command, order) in commands {
        let mut signed = vec![];
        for key in ["a", "a", "b"] {
            let line: Vec<_> = command.split(' ').chain(["--idempotency-key", key]).collect();
            drop(operate(&trust, &[&endpoint], &line).await);
            signed.push(holdfast_proto::orders::identity(&SignedOrder::decode(&order()[..]).unwrap()));
        }
        assert!(signed[0] == signed[1] && signed[1] != signed[2], "{command}");
    }
}
