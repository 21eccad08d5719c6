package main

import (
	"context"
	"log"
	"time"

	nodev1 "example.com/backend/holdfast/node/v1"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
)

const confirmations = 6

type withdrawal struct {
	id, kind, destination string
	amountMsat, feeMsat   int64
}

// settleWithdrawals is the only sender of withdrawals, so no retry can follow the lookup that leads to a refund.
func (b backend) settleWithdrawals() {
	for {
		for _, w := range must(b.openWithdrawals()) {
			if err := b.settle(context.Background(), w); err != nil {
				log.Printf("withdrawal %s stays open: %v", w.id, err)
			}
		}
		time.Sleep(time.Second)
	}
}

func (b backend) openWithdrawals() ([]withdrawal, error) {
	rows, err := b.books.Query(
		"SELECT id, kind, destination, amount_msat, fee_msat FROM withdrawals WHERE state = 'open' ORDER BY rowid")
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var open []withdrawal
	for rows.Next() {
		var w withdrawal
		if err := rows.Scan(&w.id, &w.kind, &w.destination, &w.amountMsat, &w.feeMsat); err != nil {
			return nil, err
		}
		open = append(open, w)
	}
	return open, rows.Err()
}

func (b backend) settle(ctx context.Context, w withdrawal) error {
	// Repeat the request first: a restored node finds a lost withdrawal only by its request.
	switch err := b.send(ctx, w); status.Code(err) {
	case codes.OK:
	case codes.FailedPrecondition, codes.PermissionDenied, codes.InvalidArgument, codes.AlreadyExists:
		// A pause of the signers ends, and the same request then succeeds.
		if errorInfo(err).GetMetadata()["rule"] == "paused" {
			return err
		}
		// A refused retry says nothing about the first call, so this is no reason to refund.
		log.Printf("withdrawal %s is refused: %v", w.id, err)
	default:
		// The same call may still succeed.
		return err
	}
	state, err := b.lookUp(ctx, w)
	if err == nil && state != "open" {
		_, err = b.books.Exec("UPDATE withdrawals SET state = ? WHERE id = ?", state, w.id)
	}
	return err
}

// send sends the stored request under its key.
func (b backend) send(ctx context.Context, w withdrawal) error {
	if w.kind == "lightning" {
		// With AmountMsat, the gateway refuses an invoice for another amount than the customer was charged.
		// With AllowInternal, the node settles another customer's invoice, and reports it like any deposit.
		_, err := b.node.PayInvoice(ctx, &nodev1.PayInvoiceRequest{
			IdempotencyKey: w.id,
			Invoice:        w.destination,
			AmountMsat:     &w.amountMsat,
			MaxFeeMsat:     &w.feeMsat,
			Wait:           durationpb.New(0),
			AllowInternal:  true,
		})
		return err
	}
	_, err := b.node.SendCoins(ctx, &nodev1.SendCoinsRequest{
		IdempotencyKey:   w.id,
		Address:          w.destination,
		AmountSat:        new(w.amountMsat / 1000),
		MaxFeeSat:        new(w.feeMsat / 1000),
		SendWhenApproved: true,
	})
	return err
}

// lookUp alone decides whether a withdrawal is paid, refunded or still open.
func (b backend) lookUp(ctx context.Context, w withdrawal) (string, error) {
	if w.kind == "lightning" {
		payment, err := b.node.GetPayment(ctx, &nodev1.GetPaymentRequest{IdempotencyKey: w.id})
		switch {
		case isUnknown(err), payment.GetStatus() == nodev1.PaymentStatus_PAYMENT_STATUS_FAILED:
			return "refunded", nil
		case payment.GetStatus() == nodev1.PaymentStatus_PAYMENT_STATUS_SUCCEEDED:
			return "paid", nil
		}
		return "open", err
	}
	found, err := b.node.GetWithdrawal(ctx, &nodev1.GetWithdrawalRequest{IdempotencyKey: w.id})
	switch {
	case isUnknown(err), found.GetState() == nodev1.WithdrawalState_WITHDRAWAL_STATE_FAILED:
		return "refunded", nil
	case found.GetState() == nodev1.WithdrawalState_WITHDRAWAL_STATE_SENT && found.Confirmations >= confirmations:
		return "paid", nil
	}
	return "open", err
}

// isUnknown goes by the reason, because a bare status code may come from a proxy.
func isUnknown(err error) bool {
	return errorInfo(err).GetReason() == "NOT_FOUND"
}

// errorInfo returns the details of an error of Holdfast, or nil for any other error.
func errorInfo(err error) *errdetails.ErrorInfo {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "holdfast" {
			return info
		}
	}
	return nil
}
