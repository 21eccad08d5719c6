//! Calls that only the leader's node can answer, by subject. Those that change something return after the commit (P2).

use async_trait::async_trait;
use holdfast_model::LazyList;
use holdfast_proto::{error::Error, node::v1};

/// Peers, fronts, channels, BOLT 11 and keysend.
#[async_trait]
pub trait NodeOps: WalletOps + PaymentOps + NetworkOps + RecoveryOps + GatewayOps + Send + Sync + 'static {
    async fn new_address(&self, request: v1::NewAddressRequest) -> Result<v1::WalletAddress, Error>;
    async fn balance(&self) -> Result<v1::GetBalanceResponse, Error>;
    async fn check_ledger(&self) -> Result<v1::CheckLedgerResponse, Error>;
    async fn connect_peer(&self, request: v1::ConnectPeerRequest) -> Result<v1::Peer, Error>;
    async fn disconnect_peer(&self, request: v1::DisconnectPeerRequest) -> Result<v1::DisconnectPeerResponse, Error>;
    async fn list_peers(&self) -> Result<Vec<v1::Peer>, Error>;
    async fn list_fronts(&self) -> Result<Vec<v1::Front>, Error>;
    async fn cut_front(&self, request: v1::CutFrontRequest) -> Result<v1::CutFrontResponse, Error>;
    async fn admit_front(&self, request: v1::AdmitFrontRequest) -> Result<v1::AdmitFrontResponse, Error>;
    async fn open_channel(&self, request: v1::OpenChannelRequest) -> Result<v1::Channel, Error>;
    async fn close_channel(&self, request: v1::CloseChannelRequest) -> Result<v1::Channel, Error>;
    async fn get_channel(&self, request: v1::GetChannelRequest) -> Result<v1::Channel, Error>;
    async fn list_channels(&self) -> Result<Vec<v1::Channel>, Error>;
    async fn create_invoice(&self, request: v1::CreateInvoiceRequest) -> Result<v1::Invoice, Error>;
    async fn pay_invoice(&self, request: v1::PayInvoiceRequest) -> Result<v1::Payment, Error>;
    async fn pay_offer(&self, request: v1::PayOfferRequest) -> Result<v1::Payment, Error>;
    async fn send_keysend(&self, request: v1::SendKeysendRequest) -> Result<v1::Payment, Error>;
}

/// The on-chain wallet.
#[async_trait]
pub trait WalletOps: Send + Sync {
    async fn list_addresses(&self, include_change: bool) -> Result<LazyList<v1::WalletAddress>, Error>;
    async fn list_utxos(&self) -> Result<LazyList<v1::Utxo>, Error>;
    async fn send_coins(&self, request: v1::SendCoinsRequest) -> Result<v1::SendCoinsResponse, Error>;
    async fn bump_transaction(&self, request: v1::BumpTransactionRequest)
    -> Result<v1::BumpTransactionResponse, Error>;
    async fn set_label(&self, request: v1::SetLabelRequest) -> Result<v1::Label, Error>;
    async fn list_labels(&self) -> Result<Vec<v1::Label>, Error>;
    async fn descriptors(&self) -> Result<v1::GetDescriptorsResponse, Error>;
    async fn list_transactions(&self, from_height: i32) -> Result<LazyList<v1::Transaction>, Error>;
    async fn quote_fee(&self, request: v1::QuoteFeeRequest) -> Result<v1::QuoteFeeResponse, Error>;
    async fn rescan(&self, request: v1::RescanWalletRequest) -> Result<v1::RescanWalletResponse, Error>;
}

/// Hold invoices, BOLT 12, probes, forwarding fees, closed channels and signed messages.
#[async_trait]
pub trait PaymentOps: Send + Sync {
    async fn settle_invoice(&self, request: v1::SettleInvoiceRequest) -> Result<v1::Payment, Error>;
    async fn cancel_invoice(&self, request: v1::CancelInvoiceRequest) -> Result<v1::Payment, Error>;
    async fn create_offer(&self, request: v1::CreateOfferRequest) -> Result<v1::Offer, Error>;
    async fn disable_offer(&self, request: v1::DisableOfferRequest) -> Result<v1::Offer, Error>;
    async fn create_refund(&self, request: v1::CreateRefundRequest) -> Result<v1::CreateRefundResponse, Error>;
    async fn claim_refund(&self, request: v1::ClaimRefundRequest) -> Result<v1::Payment, Error>;
    async fn probe(&self, request: v1::ProbeRequest) -> Result<v1::ProbeResponse, Error>;
    async fn set_channel_policy(&self, request: v1::SetChannelPolicyRequest) -> Result<v1::Channel, Error>;
    async fn list_closed_channels(&self) -> Result<Vec<v1::Channel>, Error>;
    async fn sign_message(&self, request: v1::SignMessageRequest) -> Result<v1::SignMessageResponse, Error>;
}

/// The public network graph. These calls send nothing and change nothing.
#[async_trait]
pub trait NetworkOps: Send + Sync {
    async fn describe_graph(&self, request: v1::DescribeGraphRequest) -> Result<v1::DescribeGraphResponse, Error>;
    async fn find_route(&self, request: v1::FindRouteRequest) -> Result<v1::FindRouteResponse, Error>;
}

/// Recovery after the database has lost its state.
#[async_trait]
pub trait RecoveryOps: Send + Sync {
    async fn recover_channels(&self, request: v1::RecoverChannelsRequest)
    -> Result<v1::RecoverChannelsResponse, Error>;

    /// Sorted by channel id.
    async fn channel_recoveries(&self) -> Result<Vec<v1::ChannelRecovery>, Error>;

    async fn accept_database_loss(&self) -> Result<v1::AcceptDatabaseLossResponse, Error>;
}

/// The records that gateways share.
#[async_trait]
pub trait GatewayOps: Send + Sync {
    async fn reserve_budget(&self, request: v1::ReserveBudgetRequest) -> Result<v1::ReserveBudgetResponse, Error>;
    async fn settle_budget(&self, request: v1::SettleBudgetRequest) -> Result<v1::SettleBudgetResponse, Error>;
    async fn revoke_token(&self, request: v1::RevokeTokenRequest) -> Result<v1::RevokeTokenResponse, Error>;
    async fn hold_cursor(&self, request: v1::HoldCursorRequest) -> Result<v1::HoldCursorResponse, Error>;
}
