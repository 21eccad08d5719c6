//! The calls that users make often: the request of each in each API, and what its answer must contain.

use std::fmt::Debug;

use anyhow::{Result, ensure};
use base64::{Engine, prelude::BASE64_URL_SAFE};
use holdfast_proto::{
    Message,
    node::{signed, v1},
};
use serde_json::{Value, json};

use self::Check::{Entries, Equals, Positive, Text};
use crate::peer::json::number;

pub const PAYMENT_MSAT: u64 = 10_000;
pub const WITHDRAWAL_SAT: i64 = 2_000;
/// Our node has made a withdrawal under this idempotency key.
pub const WITHDRAWAL_KEY: &str = "first-withdrawal";
const SAT_PER_VB: f64 = 5.0;
/// The length of a page in each list that has pages.
const PAGE: i32 = 100;

/// What the calls ask one node about, and expect of it. Ids and hashes are in hex.
pub struct Facts {
    pub node_id: String,
    pub hub_id: String,
    /// LND's id of an announced channel.
    pub chan_id: String,
    pub received_hash: String,
    pub sent_hash: String,
    pub sent_invoice: String,
    /// An address of the hub.
    pub address: String,
    /// The node has sent, received and forwarded at least this many each.
    pub payments: u32,
    /// The node has at least this many unspent deposits.
    pub deposits: u32,
}

/// The values that a call may use only once.
#[derive(Default)]
pub struct Inputs {
    /// An idempotency key. LND's API has none, and the gateway refuses one there.
    pub key: String,
    /// The invoice or the address that [`Call::needs`] asks for.
    pub payee: String,
    /// Empty if the command or the gateway signs the order.
    pub order: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    Nothing,
    Invoice,
    Address,
}

/// Returns all calls. Those that write come last, so that a new node is still new for those that read.
pub fn calls<'a>(facts: &'a Facts, inputs: &Inputs) -> Vec<Call<'a>> {
    [of_node(facts), of_payments(facts), of_wallet(facts), writes(inputs)].into_iter().flatten().collect()
}

fn of_node(facts: &Facts) -> Vec<Call<'_>> {
    let Facts { node_id, hub_id, chan_id, .. } = facts;
    let route =
        v1::FindRouteRequest { node_id: hub_id.clone(), amount_msat: signed(PAYMENT_MSAT), ..Default::default() };
    vec![
        Call::new("GetInfo")
            .native(
                "info",
                grpc("GetInfo", v1::GetInfoRequest {}, move |it: &v1::GetInfoResponse| it.node_id == *node_id),
                get("/holdfast/v1/info", Equals("/node_id", json!(node_id))),
            )
            .lnd(get("/v1/getinfo", Equals("/identity_pubkey", json!(node_id)))),
        Call::new("GetBalance, WalletBalance")
            .native(
                "balance",
                grpc("GetBalance", v1::GetBalanceRequest {}, |it: &v1::GetBalanceResponse| it.lightning_sat > 0),
                get("/holdfast/v1/balance", Positive("/lightning_sat")),
            )
            .lnd(get("/v1/balance/blockchain", Positive("/confirmed_balance"))),
        Call::new("ChannelBalance").lnd(get("/v1/balance/channels", Positive("/local_balance/sat"))),
        Call::new("ListChannels")
            .native(
                "channel list",
                grpc("ListChannels", v1::ListChannelsRequest::default(), |it: &v1::ListChannelsResponse| {
                    it.channels.len() >= 2
                }),
                get("/holdfast/v1/channels", Entries("/channels", 2)),
            )
            .lnd(get("/v1/channels", Entries("/channels", 2))),
        Call::new("PendingChannels").lnd(get("/v1/channels/pending", Equals("/pending_open_channels", json!([])))),
        Call::new("ListPeers")
            .native(
                "peer list",
                grpc("ListPeers", v1::ListPeersRequest::default(), |it: &v1::ListPeersResponse| it.peers.len() >= 2),
                get("/holdfast/v1/peers", Entries("/peers", 2)),
            )
            .lnd(get("/v1/peers", Entries("/peers", 2))),
        Call::new("GetNodeInfo").lnd(get(&format!("/v1/graph/node/{hub_id}"), Equals("/node/pub_key", json!(hub_id)))),
        Call::new("GetChanInfo").lnd(get(&format!("/v1/graph/edge/{chan_id}"), Equals("/channel_id", json!(chan_id)))),
        Call::new("FindRoute, QueryRoutes")
            .native(
                &format!("graph route {hub_id} {PAYMENT_MSAT}msat"),
                grpc("FindRoute", route, |it: &v1::FindRouteResponse| it.found),
                get(
                    &format!("/holdfast/v1/graph/route?node_id={hub_id}&amount_msat={PAYMENT_MSAT}"),
                    Equals("/found", json!(true)),
                ),
            )
            .lnd(get(&format!("/v1/graph/routes/{hub_id}/{}", PAYMENT_MSAT / 1000), Entries("/routes", 1))),
    ]
}

fn of_payments(facts: &Facts) -> Vec<Call<'_>> {
    let Facts { received_hash, sent_hash, sent_invoice, .. } = facts;
    let least = facts.payments.min(PAGE.unsigned_abs()) as usize;
    let invoice = v1::GetInvoiceRequest { payment_hash: received_hash.clone() };
    let invoices = v1::ListInvoicesRequest { page_size: PAGE, ..Default::default() };
    let payment = v1::GetPaymentRequest { payment_id: sent_hash.clone(), ..Default::default() };
    let tracked = BASE64_URL_SAFE.encode(hex::decode(sent_hash).expect("a payment hash is in hex"));
    let sent = v1::ListPaymentsRequest {
        page_size: PAGE,
        direction: v1::PaymentDirection::Outbound.into(),
        ..Default::default()
    };
    let succeeded = v1::ListPaymentsRequest { status: v1::PaymentStatus::Succeeded.into(), ..sent.clone() };
    let sent_command = format!("payment list --limit {PAGE} --direction outbound");
    let sent_path = format!("/holdfast/v1/payments?page_size={PAGE}&direction=PAYMENT_DIRECTION_OUTBOUND");
    let lnd_sent_path = format!("/v1/payments?reversed=true&max_payments={PAGE}");
    let has_payments = move |it: &v1::ListPaymentsResponse| it.payments.len() >= least;
    let is_decoded = move |it: &v1::DecodeResponse| matches!(&it.content, Some(v1::decode_response::Content::Invoice(it)) if it.payment_hash == *sent_hash);
    let forwards = v1::ListForwardsRequest { page_size: PAGE, ..Default::default() };
    let ledger = v1::ListLedgerEntriesRequest { page_size: PAGE, ..Default::default() };
    vec![
        Call::new("GetInvoice, LookupInvoice")
            .native(
                &format!("invoice show {received_hash}"),
                grpc("GetInvoice", invoice, |it: &v1::Invoice| it.received_msat > Some(0)),
                get(&format!("/holdfast/v1/invoices/{received_hash}"), Positive("/received_msat")),
            )
            .lnd(get(&format!("/v1/invoice/{received_hash}"), Equals("/state", json!("SETTLED")))),
        Call::new("ListInvoices")
            .native(
                &format!("invoice list --limit {PAGE}"),
                grpc("ListInvoices", invoices, move |it: &v1::ListInvoicesResponse| it.invoices.len() >= least),
                get(&format!("/holdfast/v1/invoices?page_size={PAGE}"), Entries("/invoices", least)),
            )
            .lnd(get(&format!("/v1/invoices?reversed=true&num_max_invoices={PAGE}"), Entries("/invoices", least))),
        Call::new("GetPayment, TrackPaymentV2")
            .native(
                &format!("payment show {sent_hash}"),
                grpc("GetPayment", payment, has_succeeded),
                get(&format!("/holdfast/v1/payment?payment_id={sent_hash}"), Text("/preimage")),
            )
            .lnd(get(&format!("/v2/router/track/{tracked}"), Equals("/result/status", json!("SUCCEEDED")))),
        Call::new("ListPayments, succeeded")
            .native(
                &format!("{sent_command} --status succeeded"),
                grpc("ListPayments", succeeded, has_payments),
                get(&format!("{sent_path}&status=PAYMENT_STATUS_SUCCEEDED"), Entries("/payments", least)),
            )
            .lnd(get(&lnd_sent_path, Entries("/payments", least))),
        // A client may refund a payment that this list lacks, so the gateway first waits for a fence.
        Call::new("ListPayments, of any status")
            .native(
                &sent_command,
                grpc("ListPayments", sent, has_payments),
                get(&sent_path, Entries("/payments", least)),
            )
            .lnd(get(&format!("{lnd_sent_path}&include_incomplete=true"), Entries("/payments", least))),
        Call::new("Decode, DecodePayReq")
            .native(
                &format!("decode {sent_invoice}"),
                grpc("Decode", v1::DecodeRequest { text: sent_invoice.clone() }, is_decoded),
                post(
                    "/holdfast/v1/decode",
                    json!({ "text": sent_invoice }),
                    Equals("/invoice/payment_hash", json!(sent_hash)),
                ),
            )
            .lnd(get(&format!("/v1/payreq/{sent_invoice}"), Equals("/payment_hash", json!(sent_hash)))),
        Call::new("ListForwards, ForwardingHistory")
            .native(
                &format!("forward list --limit {PAGE}"),
                grpc("ListForwards", forwards, move |it: &v1::ListForwardsResponse| it.forwards.len() >= least),
                get(&format!("/holdfast/v1/forwards?page_size={PAGE}"), Entries("/forwards", least)),
            )
            .lnd(post("/v1/switch", json!({ "num_max_events": PAGE }), Entries("/forwarding_events", least))),
        Call::new("FeeReport").lnd(get("/v1/fees", Entries("/channel_fees", 2))),
        Call::new("ListLedgerEntries").native(
            &format!("ledger list --limit {PAGE}"),
            grpc("ListLedgerEntries", ledger, move |it: &v1::ListLedgerEntriesResponse| it.entries.len() >= least),
            get(&format!("/holdfast/v1/ledger?page_size={PAGE}"), Entries("/entries", least)),
        ),
    ]
}

fn of_wallet(facts: &Facts) -> Vec<Call<'_>> {
    // The command and LND list all UTXOs at once, so the others ask for their longest page.
    const UTXO_PAGE: i32 = 1000;
    let address = &facts.address;
    let least = facts.deposits.min(PAGE.unsigned_abs()) as usize;
    let utxos = v1::ListUtxosRequest { page_size: UTXO_PAGE, ..Default::default() };
    let transactions = v1::ListTransactionsRequest { page_size: PAGE, ..Default::default() };
    let withdrawal = v1::GetWithdrawalRequest { idempotency_key: WITHDRAWAL_KEY.to_owned() };
    // It lists only those that have waited for approval, and a default node has none.
    let withdrawals = v1::ListWithdrawalsRequest { page_size: PAGE, ..Default::default() };
    let payout = v1::Payout { address: address.clone(), amount_sat: WITHDRAWAL_SAT, ..Default::default() };
    let quote = v1::QuoteFeeRequest { payouts: vec![payout], confirm_blocks: Some(6), ..Default::default() };
    let quote_body = json!({ "payouts": [{ "address": address, "amount_sat": WITHDRAWAL_SAT }], "confirm_blocks": 6 });
    vec![
        Call::new("ListUtxos, ListUnspent")
            .native(
                "wallet utxos",
                grpc("ListUtxos", utxos, move |it: &v1::ListUtxosResponse| it.utxos.len() >= least),
                get(&format!("/holdfast/v1/wallet/utxos?page_size={UTXO_PAGE}"), Entries("/utxos", least)),
            )
            .lnd(get("/v1/utxos?min_confs=1&max_confs=1000000", Entries("/utxos", least))),
        Call::new("ListTransactions, GetTransactions")
            .native(
                &format!("wallet transactions --limit {PAGE}"),
                grpc("ListTransactions", transactions, move |it: &v1::ListTransactionsResponse| {
                    it.transactions.len() >= least
                }),
                get(&format!("/holdfast/v1/wallet/transactions?page_size={PAGE}"), Entries("/transactions", least)),
            )
            .lnd(get(&format!("/v1/transactions?max_transactions={PAGE}"), Entries("/transactions", least))),
        Call::new("GetWithdrawal").native(
            &format!("wallet withdrawal {WITHDRAWAL_KEY}"),
            grpc("GetWithdrawal", withdrawal, |it: &v1::Withdrawal| it.confirmations > 0),
            get(
                &format!("/holdfast/v1/wallet/withdrawal?idempotency_key={WITHDRAWAL_KEY}"),
                Positive("/confirmations"),
            ),
        ),
        Call::new("ListWithdrawals").native(
            &format!("wallet withdrawals --limit {PAGE}"),
            grpc("ListWithdrawals", withdrawals, |it: &v1::ListWithdrawalsResponse| it.withdrawals.is_empty()),
            get(&format!("/holdfast/v1/wallet/withdrawals?page_size={PAGE}"), Equals("/withdrawals", json!([]))),
        ),
        Call::new("QuoteFee, EstimateFee")
            .native(
                &format!("wallet quote {address}={WITHDRAWAL_SAT}sat --blocks 6"),
                grpc("QuoteFee", quote, |it: &v1::QuoteFeeResponse| it.fee_sat > 0),
                post("/holdfast/v1/wallet/quote", quote_body, Positive("/fee_sat")),
            )
            .lnd(get(
                &format!("/v1/transactions/fee?AddrToAmount[{address}]={WITHDRAWAL_SAT}&target_conf=6"),
                Positive("/fee_sat"),
            )),
    ]
}

fn writes(Inputs { key, payee, order }: &Inputs) -> Vec<Call<'static>> {
    let address = v1::NewAddressRequest { idempotency_key: key.clone(), ..Default::default() };
    let invoice = v1::CreateInvoiceRequest {
        amount_msat: Some(signed(PAYMENT_MSAT)),
        idempotency_key: key.clone(),
        ..Default::default()
    };
    let payment = v1::PayInvoiceRequest {
        invoice: payee.clone(),
        idempotency_key: key.clone(),
        order: order.clone(),
        ..Default::default()
    };
    let lnd_payment = json!({ "payment_request": payee, "timeout_seconds": 60, "no_inflight_updates": true });
    let withdrawal = v1::SendCoinsRequest {
        address: payee.clone(),
        amount_sat: Some(WITHDRAWAL_SAT),
        fee_rate_sat_per_vb: Some(SAT_PER_VB),
        idempotency_key: key.clone(),
        order: order.clone(),
        ..Default::default()
    };
    let withdrawal_body = json!({ "address": payee, "amount_sat": WITHDRAWAL_SAT, "fee_rate_sat_per_vb": SAT_PER_VB, "idempotency_key": key });
    let lnd_withdrawal = json!({ "addr": payee, "amount": WITHDRAWAL_SAT, "sat_per_vbyte": SAT_PER_VB as u64 });
    vec![
        Call::new("NewAddress")
            .native(
                &format!("address --idempotency-key {key}"),
                grpc("NewAddress", address, |it: &v1::WalletAddress| !it.address.is_empty()),
                post("/holdfast/v1/wallet/addresses", json!({ "idempotency_key": key }), Text("/address")),
            )
            .lnd(get("/v1/newaddress", Text("/address"))),
        Call::new("CreateInvoice, AddInvoice")
            .native(
                &format!("invoice create {PAYMENT_MSAT}msat --idempotency-key {key}"),
                grpc("CreateInvoice", invoice, |it: &v1::Invoice| !it.invoice.is_empty()),
                post(
                    "/holdfast/v1/invoices",
                    json!({ "amount_msat": PAYMENT_MSAT, "idempotency_key": key }),
                    Text("/invoice"),
                ),
            )
            .lnd(post("/v1/invoices", json!({ "value_msat": PAYMENT_MSAT }), Text("/payment_request"))),
        Call { needs: Needs::Invoice, ..Call::new("PayInvoice, SendPaymentV2") }
            .native(
                &format!("pay {payee} --idempotency-key {key}"),
                grpc("PayInvoice", payment, has_succeeded),
                post(
                    "/holdfast/v1/payments/invoice",
                    json!({ "invoice": payee, "idempotency_key": key }),
                    Text("/preimage"),
                ),
            )
            .lnd(post("/v2/router/send", lnd_payment, Equals("/result/status", json!("SUCCEEDED")))),
        Call { needs: Needs::Address, ..Call::new("SendCoins") }
            .native(
                &format!("wallet send {payee} {WITHDRAWAL_SAT}sat --fee-rate {SAT_PER_VB} --idempotency-key {key}"),
                grpc("SendCoins", withdrawal, |it: &v1::SendCoinsResponse| !it.txid.is_empty()),
                post("/holdfast/v1/wallet/transactions", withdrawal_body, Text("/txid")),
            )
            .lnd(post("/v1/transactions", lnd_withdrawal, Text("/txid"))),
    ]
}

fn has_succeeded(payment: &v1::Payment) -> bool {
    payment.status() == v1::PaymentStatus::Succeeded
}

pub struct Call<'a> {
    /// Our name, and then LND's if that differs.
    pub name: &'static str,
    pub needs: Needs,
    pub native: Option<Native<'a>>,
    pub lnd: Option<Http>,
}

impl<'a> Call<'a> {
    fn new(name: &'static str) -> Self {
        Self { name, needs: Needs::Nothing, native: None, lnd: None }
    }

    fn native(self, command: &str, grpc: Grpc<'a>, rest: Http) -> Self {
        Self { native: Some(Native { command: command.to_owned(), grpc, rest }), ..self }
    }

    fn lnd(self, request: Http) -> Self {
        Self { lnd: Some(request), ..self }
    }
}

/// A call of Holdfast's own API.
pub struct Native<'a> {
    /// The arguments of `holdfast`, separated by spaces. Its output must pass the check of `rest`.
    pub command: String,
    pub grpc: Grpc<'a>,
    pub rest: Http,
}

pub struct Grpc<'a> {
    pub method: &'static str,
    pub request: Vec<u8>,
    pub check: EncodedCheck<'a>,
}

type EncodedCheck<'a> = Box<dyn Fn(&[u8]) -> Result<()> + 'a>;

fn grpc<'a, A: Message + Default + Debug>(
    method: &'static str,
    request: impl Message,
    is_plausible: impl Fn(&A) -> bool + 'a,
) -> Grpc<'a> {
    let check = move |encoded: &[u8]| {
        let answer = A::decode(encoded)?;
        ensure!(is_plausible(&answer), "the answer is implausible: {answer:?}");
        Ok(())
    };
    Grpc { method, request: request.encode_to_vec(), check: Box::new(check) }
}

pub struct Http {
    /// A method and a path.
    pub route: String,
    pub body: Option<Value>,
    pub check: Check,
}

fn get(path: &str, check: Check) -> Http {
    Http { route: format!("GET {path}"), body: None, check }
}

fn post(path: &str, body: Value, check: Check) -> Http {
    Http { route: format!("POST {path}"), body: Some(body), check }
}

/// What an answer in JSON must have at a JSON pointer.
#[derive(Debug)]
pub enum Check {
    Equals(&'static str, Value),
    Positive(&'static str),
    /// A text that is not empty.
    Text(&'static str),
    /// A list of at least this length.
    Entries(&'static str, usize),
}

impl Check {
    pub fn verify(&self, answer: &Value) -> Result<()> {
        let (Equals(pointer, _) | Positive(pointer) | Text(pointer) | Entries(pointer, _)) = self;
        let is_plausible = answer.pointer(pointer).is_some_and(|found| match self {
            Equals(_, expected) => found == expected,
            Positive(_) => number(found).is_ok_and(|number| number > 0),
            Text(_) => found.as_str().is_some_and(|text| !text.is_empty()),
            Entries(_, least) => found.as_array().is_some_and(|entries| entries.len() >= *least),
        });
        ensure!(is_plausible, "the answer fails {self:?}: {answer}");
        Ok(())
    }
}
