//! The wallet's long lists come in pages.

use anyhow::Result;
use bitcoin::Amount;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::Scene;

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_of_the_wallets_lists_have_every_item_once() -> Result<()> {
    let scene = Scene::empty().await?;
    // More than ten equal outputs of one transaction, because "10" sorts before "2".
    scene.fund_all(12, Amount::from_sat(10_000)).await?;
    let (_, mut client) = scene.leader().await?;
    for _ in 0..4 {
        let address = client.new_address(v1::NewAddressRequest::default()).await?.into_inner().address;
        let address = address.parse::<bitcoin::Address<_>>()?.assume_checked();
        scene.bitcoind().pay(&[(address, Amount::from_sat(10_000))]).await?;
    }
    scene.mine(1).await?;
    macro_rules! pages {
        ($method:ident $request:ident $items:ident) => {{
            let whole = client.$method(v1::$request::default()).await?.into_inner().$items;
            let (mut paged, mut request) = (Vec::new(), v1::$request { page_size: 1, ..Default::default() });
            for _ in 0..whole.len() {
                let page = client.$method(request.clone()).await?.into_inner();
                paged.extend(page.$items);
                request.page_token = page.next_page_token;
            }
            assert_eq!((&paged, request.page_token.as_str()), (&whole, ""));
            whole.len()
        }};
    }
    assert_eq!(pages!(list_addresses ListAddressesRequest addresses), 16);
    assert_eq!(pages!(list_utxos ListUtxosRequest utxos), 16);
    assert_eq!(pages!(list_transactions ListTransactionsRequest transactions), 5);
    Ok(())
}
