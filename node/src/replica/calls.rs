//! Passes operators' calls on to the part of the Lightning node that handles them.

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use holdfast_api::{LeaderCalls, NodeOps, caller};
use holdfast_leader::LightningNode;
use holdfast_model::{LazyList, Page, TransactionPlace};
use holdfast_proto::{
    error::Error,
    node::{duration, signed, v1},
    scope::Scope,
};
use holdfast_requests::{calls::parse, quarantine::Suspect};
use tokio::task::block_in_place;

use super::{imported, lost_owners, proofs::Proofs, receipts::Receipts};

/// The leader's node, as the API calls it.
pub(super) struct ApiCalls(pub Arc<LightningNode>, pub Receipts, pub Proofs);

#[async_trait]
impl LeaderCalls for ApiCalls {
    async fn new_address(&self, request: v1::NewAddressRequest) -> Result<v1::WalletAddress, Error> {
        let scope = Scope::of_key(&request.idempotency_key);
        let suspect = Suspect::request(&request);
        let new_address = async {
            self.0.restore().must_know_addresses()?;
            self.0.onchain.new_address(request).await
        };
        let address = self.0.requests.record(suspect, new_address).await?;
        if let Some(scope) = scope {
            self.0.gateways.assign_address(&scope, &address.address).await?;
        }
        self.0.restore().witnessed().await;
        Ok(address)
    }

    async fn get_balance(&self, _: v1::GetBalanceRequest) -> Result<v1::GetBalanceResponse, Error> {
        Ok(self.0.balance())
    }

    async fn check_ledger(&self, _: v1::CheckLedgerRequest) -> Result<v1::CheckLedgerResponse, Error> {
        self.0.ledger.check().await
    }

    async fn connect_peer(&self, request: v1::ConnectPeerRequest) -> Result<v1::Peer, Error> {
        self.0.peers.connect(request).await
    }

    async fn disconnect_peer(&self, request: v1::DisconnectPeerRequest) -> Result<v1::DisconnectPeerResponse, Error> {
        self.0.peers.disconnect(request).await
    }

    async fn block_node(&self, request: v1::BlockNodeRequest) -> Result<v1::BlockedNode, Error> {
        self.0.blocklist.set(&request.node_id, true, request.reason, caller()).await
    }

    async fn unblock_node(&self, request: v1::UnblockNodeRequest) -> Result<v1::BlockedNode, Error> {
        self.0.blocklist.set(&request.node_id, false, request.reason, caller()).await
    }

    async fn screen_channels(&self, request: v1::ScreenChannelsRequest) -> Result<v1::ScreenChannelsResponse, Error> {
        self.0.screeners.screen(request).await
    }

    async fn resolve(&self, _: v1::ResolveRequest) -> Result<v1::ResolveResponse, Error> {
        Err(Error::misuse("text", "a replica looks nothing up: ask a gateway, or pay with `holdfast pay`"))
    }

    async fn import_history(&self, request: v1::ImportHistoryRequest) -> Result<v1::ImportHistoryResponse, Error> {
        self.1.feed.adding_events(imported::store(&self.0, &self.1.store, request)).await
    }

    async fn find_imported(&self, request: v1::FindImportedRequest) -> Result<v1::FindImportedResponse, Error> {
        imported::find(&self.0, &self.1.store, request).await
    }

    async fn cut_front(&self, request: v1::CutFrontRequest) -> Result<v1::CutFrontResponse, Error> {
        self.0.fronts.cut(request).await
    }

    async fn admit_front(&self, request: v1::AdmitFrontRequest) -> Result<v1::AdmitFrontResponse, Error> {
        self.0.fronts.admit(request).await
    }

    async fn get_quarantine(&self, _: v1::GetQuarantineRequest) -> Result<v1::Quarantine, Error> {
        Ok(self.0.quarantine.describe())
    }

    async fn release_quarantine(&self, request: v1::ReleaseQuarantineRequest) -> Result<v1::Quarantine, Error> {
        self.0.release_quarantine(request).await
    }

    async fn get_forwarding(&self, _: v1::GetForwardingRequest) -> Result<v1::Forwarding, Error> {
        Ok(self.0.payments.switch.forwarding())
    }

    async fn set_forwarding(&self, request: v1::SetForwardingRequest) -> Result<v1::Forwarding, Error> {
        self.0.payments.switch.set_forwarding(request).await
    }

    async fn open_channel(&self, request: v1::OpenChannelRequest) -> Result<v1::Channel, Error> {
        self.0.requests.spend(Suspect::request(&request), |permit| self.0.channels.open(permit, request)).await
    }

    async fn open_channels(&self, request: v1::OpenChannelsRequest) -> Result<v1::Funding, Error> {
        self.0.requests.spend(Suspect::request(&request), |permit| self.0.channels.open_many(permit, request)).await
    }

    async fn propose_funding(&self, request: v1::ProposeFundingRequest) -> Result<v1::Funding, Error> {
        let suspect = Suspect::request(&request);
        self.0.requests.spend(suspect, |permit| self.0.channels.propose_funding(permit, request)).await
    }

    async fn publish_funding(&self, request: v1::PublishFundingRequest) -> Result<v1::Funding, Error> {
        let suspect = Suspect::request(&request);
        self.0.requests.spend(suspect, |permit| self.0.channels.publish_funding(permit, request)).await
    }

    async fn cancel_funding(&self, request: v1::CancelFundingRequest) -> Result<v1::Funding, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.channels.cancel_funding(request)).await
    }

    async fn get_funding(&self, request: v1::GetFundingRequest) -> Result<v1::Funding, Error> {
        self.0.channels.get_funding(request).await
    }

    async fn get_pending_fundings(
        &self,
        _: v1::GetPendingFundingsRequest,
    ) -> Result<v1::GetPendingFundingsResponse, Error> {
        self.0.channels.pending_fundings().await
    }

    async fn close_channel(&self, request: v1::CloseChannelRequest) -> Result<v1::Channel, Error> {
        self.0.channels.close(request).await
    }

    async fn get_channel(&self, request: v1::GetChannelRequest) -> Result<v1::Channel, Error> {
        self.0.channels.get(request).await
    }

    async fn create_invoice(&self, request: v1::CreateInvoiceRequest) -> Result<v1::Invoice, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.payments.receiving.create_invoice(request)).await
    }

    async fn pay_invoice(&self, request: v1::PayInvoiceRequest) -> Result<v1::Payment, Error> {
        let suspect = Suspect::request(&v1::PayInvoiceRequest { wait: None, ..request.clone() });
        self.0.requests.spend(suspect, |permit| self.0.payments.sending.pay(permit, request, None)).await
    }

    async fn pay_offer(&self, request: v1::PayOfferRequest) -> Result<v1::Payment, Error> {
        let suspect = Suspect::request(&v1::PayOfferRequest { wait: None, ..request.clone() });
        self.0.requests.spend(suspect, |permit| self.0.payments.offers.pay_offer(permit, request, None)).await
    }

    async fn send_keysend(&self, request: v1::SendKeysendRequest) -> Result<v1::Payment, Error> {
        let suspect = Suspect::request(&v1::SendKeysendRequest { wait: None, ..request.clone() });
        self.0.requests.spend(suspect, |permit| self.0.payments.sending.keysend(permit, request, None)).await
    }

    async fn settle_invoice(&self, request: v1::SettleInvoiceRequest) -> Result<v1::Payment, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.payments.receiving.settle(request)).await
    }

    async fn cancel_invoice(&self, request: v1::CancelInvoiceRequest) -> Result<v1::Payment, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.payments.receiving.cancel(request)).await
    }

    async fn create_offer(&self, request: v1::CreateOfferRequest) -> Result<v1::Offer, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.payments.offers.create_offer(request)).await
    }

    async fn disable_offer(&self, request: v1::DisableOfferRequest) -> Result<v1::Offer, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.payments.offers.disable_offer(request)).await
    }

    async fn create_refund(&self, request: v1::CreateRefundRequest) -> Result<v1::CreateRefundResponse, Error> {
        let suspect = Suspect::request(&request);
        self.0.requests.spend(suspect, |permit| self.0.payments.offers.create_refund(permit, request, None)).await
    }

    async fn claim_refund(&self, request: v1::ClaimRefundRequest) -> Result<v1::Payment, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.payments.offers.claim_refund(request)).await
    }

    async fn reset_routing(&self, _: v1::ResetRoutingRequest) -> Result<v1::ResetRoutingResponse, Error> {
        block_in_place(|| self.0.payments.sending.reset_routing());
        Ok(v1::ResetRoutingResponse {})
    }

    async fn probe(&self, request: v1::ProbeRequest) -> Result<v1::ProbeResponse, Error> {
        self.0.payments.sending.probe(request).await
    }

    async fn set_channel_policy(&self, request: v1::SetChannelPolicyRequest) -> Result<v1::Channel, Error> {
        self.0.channels.set_policy(request).await
    }

    async fn restrict_channel(&self, request: v1::RestrictChannelRequest) -> Result<v1::Channel, Error> {
        self.0.channels.restrict(request).await
    }

    async fn get_sweeps(&self, _: v1::GetSweepsRequest) -> Result<v1::GetSweepsResponse, Error> {
        Ok(block_in_place(|| self.0.sweeps()))
    }

    async fn reveal_preimage(&self, request: v1::RevealPreimageRequest) -> Result<v1::RevealPreimageResponse, Error> {
        self.0.payments.receiving.reveal_preimage(request).await
    }

    async fn sign_message(&self, request: v1::SignMessageRequest) -> Result<v1::SignMessageResponse, Error> {
        block_in_place(|| self.0.sign_message(request))
    }

    async fn demand_receipts(&self, _: v1::DemandReceiptsRequest) -> Result<v1::DemandReceiptsResponse, Error> {
        self.1.demand(&self.0).await
    }

    async fn get_receipts(&self, request: v1::GetReceiptsRequest) -> Result<v1::GetReceiptsResponse, Error> {
        self.1.get(&self.0, request).await
    }

    async fn prove_transactions(
        &self,
        request: v1::ProveTransactionsRequest,
    ) -> Result<v1::ProveTransactionsResponse, Error> {
        self.2.prove(&self.0, request).await
    }

    async fn get_block_headers(
        &self,
        request: v1::GetBlockHeadersRequest,
    ) -> Result<v1::GetBlockHeadersResponse, Error> {
        self.2.headers(request).await
    }

    async fn submit(&self, request: v1::SubmitRequest) -> Result<v1::SubmitResponse, Error> {
        self.0.submit(request).await
    }

    async fn fence(&self, request: v1::FenceRequest) -> Result<v1::FenceResponse, Error> {
        self.0.fence(request).await
    }

    async fn answer_roll_call(&self, request: v1::AnswerRollCallRequest) -> Result<v1::AnswerRollCallResponse, Error> {
        self.0.gateways.answer_roll_call(request).await
    }

    async fn reserve_budget(&self, request: v1::ReserveBudgetRequest) -> Result<v1::ReserveBudgetResponse, Error> {
        self.0.gateways.reserve(request).await
    }

    async fn settle_budget(&self, request: v1::SettleBudgetRequest) -> Result<v1::SettleBudgetResponse, Error> {
        self.0.gateways.settle(request).await
    }

    async fn revoke_token(&self, request: v1::RevokeTokenRequest) -> Result<v1::RevokeTokenResponse, Error> {
        let revoked = self.0.gateways.revoke(request).await?;
        self.0.restore().changed();
        Ok(revoked)
    }

    async fn register_token(&self, request: v1::RegisterTokenRequest) -> Result<v1::RegisterTokenResponse, Error> {
        self.0.gateways.register_token(request).await
    }

    async fn list_tokens(&self, request: v1::ListTokensRequest) -> Result<v1::ListTokensResponse, Error> {
        Ok(self.0.gateways.list_tokens(&request))
    }

    async fn hold_cursor(&self, request: v1::HoldCursorRequest) -> Result<v1::HoldCursorResponse, Error> {
        self.0.gateways.hold_cursor(request).await
    }

    async fn recover_channels(
        &self,
        request: v1::RecoverChannelsRequest,
    ) -> Result<v1::RecoverChannelsResponse, Error> {
        self.0.recoveries.recover(request).await
    }

    async fn accept_database_loss(
        &self,
        request: v1::AcceptDatabaseLossRequest,
    ) -> Result<v1::AcceptDatabaseLossResponse, Error> {
        self.0.accept_loss_and_skip(request).await
    }

    async fn assign_lost_deposits(
        &self,
        request: v1::AssignLostDepositsRequest,
    ) -> Result<v1::AssignLostDepositsResponse, Error> {
        let suspect = Suspect::request(&request);
        let assign = lost_owners::assign(&self.0, &self.1.store, self.1.term, request);
        self.0.requests.record(suspect, self.1.feed.adding_events(assign)).await
    }

    async fn decide_lost_payment(
        &self,
        request: v1::DecideLostPaymentRequest,
    ) -> Result<v1::DecideLostPaymentResponse, Error> {
        if request.rest {
            if !request.failed || !request.payment_id.is_empty() || !request.preimage.is_empty() {
                return Err(Error::misuse("rest", "needs `failed`, and excludes payment_id and preimage"));
            }
            return self.0.decide_rest().await.map(|()| v1::DecideLostPaymentResponse {});
        }
        let id = parse::hash("payment_id", &request.payment_id)?;
        let preimage = match (request.failed, request.preimage.as_str()) {
            (true, "") => None,
            (true, _) => return Err(Error::misuse("failed", "excludes preimage: give only one of them")),
            (false, text) => Some(parse::hash("preimage", text)?),
        };
        self.0.requests.record(Suspect::request(&request), self.0.payments.sending.decide_lost(id, preimage)).await?;
        Ok(v1::DecideLostPaymentResponse {})
    }

    async fn send_coins(&self, request: v1::SendCoinsRequest) -> Result<v1::SendCoinsResponse, Error> {
        self.0.requests.spend(Suspect::request(&request), |permit| self.0.onchain.send(permit, request)).await
    }

    async fn get_withdrawal(&self, request: v1::GetWithdrawalRequest) -> Result<v1::Withdrawal, Error> {
        self.0.requests.look_up(self.0.onchain.get_withdrawal(request)).await
    }

    async fn cancel_withdrawal(&self, request: v1::CancelWithdrawalRequest) -> Result<v1::Withdrawal, Error> {
        self.0.requests.record(Suspect::request(&request), self.0.onchain.cancel_withdrawal(request)).await
    }

    async fn bump_transaction(
        &self,
        request: v1::BumpTransactionRequest,
    ) -> Result<v1::BumpTransactionResponse, Error> {
        self.0.requests.spend(Suspect::request(&request), |permit| self.0.onchain.bump(permit, request)).await
    }

    async fn consolidate_coins(
        &self,
        request: v1::ConsolidateCoinsRequest,
    ) -> Result<v1::ConsolidateCoinsResponse, Error> {
        self.0.requests.spend(Suspect::request(&request), |permit| self.0.onchain.consolidate(permit, request)).await
    }

    async fn set_label(&self, request: v1::SetLabelRequest) -> Result<v1::Label, Error> {
        self.0.onchain.set_label(request).await
    }

    async fn get_descriptors(&self, _: v1::GetDescriptorsRequest) -> Result<v1::GetDescriptorsResponse, Error> {
        Ok(self.0.onchain.descriptors())
    }

    async fn quote_fee(&self, request: v1::QuoteFeeRequest) -> Result<v1::QuoteFeeResponse, Error> {
        self.0.onchain.quote(&request).await
    }

    async fn rescan_wallet(&self, request: v1::RescanWalletRequest) -> Result<v1::RescanWalletResponse, Error> {
        let from_height = request.from_height;
        let answer = self.0.onchain.rescan(request).await?;
        self.2.note_rescan(from_height, answer.next_height);
        Ok(answer)
    }
}

#[async_trait]
impl NodeOps for ApiCalls {
    async fn list_peers(&self) -> Result<Vec<v1::Peer>, Error> {
        let named = |peer: v1::Peer| v1::Peer { alias: self.0.alias_of(&peer.node_id), ..peer };
        Ok(self.0.peers.list().into_iter().map(named).collect())
    }

    async fn list_blocked_nodes(&self, history: bool) -> Result<Vec<v1::BlockedNode>, Error> {
        Ok(self.0.blocklist.list(history))
    }

    async fn list_fronts(&self) -> Result<Vec<v1::Front>, Error> {
        Ok(self.0.fronts.list())
    }

    async fn list_channels(&self) -> Result<Vec<v1::Channel>, Error> {
        Ok(self.0.channels.list())
    }

    async fn add_totals(&self, channels: &mut [v1::Channel]) -> Result<(), Error> {
        let ids: Vec<_> = channels.iter().map(|channel| channel.channel_id.as_str()).collect();
        let sums: HashMap<_, _> = self.1.store.channel_totals(&ids).await?.into_iter().collect();
        for channel in channels {
            let [sent_msat, received_msat] = sums.get(&channel.channel_id).copied().unwrap_or_default();
            let [watched_time, usable_time] = self.0.channels.uptime(&channel.channel_id).map(|it| Some(duration(it)));
            let update_count = signed(self.0.channels.update_count(&channel.channel_id));
            channel.totals =
                Some(v1::ChannelTotals { sent_msat, received_msat, watched_time, usable_time, update_count });
        }
        Ok(())
    }

    async fn list_closed_channels(
        &self,
        request: &v1::ListChannelsRequest,
        page: Page<[u8; 32]>,
    ) -> Result<Vec<v1::Channel>, Error> {
        self.0.channels.list_closed(request, page).await
    }

    async fn describe_graph(&self, request: v1::DescribeGraphRequest) -> Result<v1::DescribeGraphResponse, Error> {
        block_in_place(|| self.0.describe_graph(&request))
    }

    async fn plan_route(&self, request: v1::PlanRouteRequest) -> Result<v1::PlanRouteResponse, Error> {
        block_in_place(|| self.0.payments.sending.plan_route(&request))
    }

    async fn find_route(&self, request: v1::FindRouteRequest) -> Result<v1::FindRouteResponse, Error> {
        let amount_msat = Some(request.amount_msat).filter(|msat| *msat != 0);
        let params = self.0.payments.sending.destination(&request.node_id, &request.invoice, amount_msat)?;
        block_in_place(|| self.0.routes.find(&request, params))
    }

    async fn channel_recoveries(&self) -> Result<Vec<v1::ChannelRecovery>, Error> {
        Ok(self.0.recoveries.list())
    }

    async fn list_addresses(
        &self,
        include_change: bool,
        page: Page<(bool, u32, bool)>,
    ) -> Result<Vec<v1::WalletAddress>, Error> {
        Ok(block_in_place(|| self.0.onchain.addresses(include_change, &page)))
    }

    async fn list_utxos(&self, include_mempool: bool) -> Result<LazyList<v1::Utxo>, Error> {
        Ok(block_in_place(|| self.0.onchain.utxos(include_mempool)))
    }

    async fn list_withdrawals(&self, only_open: bool) -> Result<Vec<v1::Withdrawal>, Error> {
        self.0.onchain.withdrawals(only_open).await
    }

    async fn list_labels(&self, reference: &str, page: Page<(v1::LabelKind, String)>) -> Result<Vec<v1::Label>, Error> {
        Ok(self.0.onchain.labels(reference, page))
    }

    async fn list_transactions(
        &self,
        request: &v1::ListTransactionsRequest,
        page: Page<TransactionPlace>,
    ) -> Result<Vec<v1::Transaction>, Error> {
        self.0.onchain.transactions(request, page).await
    }
}
