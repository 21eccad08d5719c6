// An exchange's back end: it credits each deposit once, and pays or refunds each withdrawal. See ../README.md.
package main

import (
	"context"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	nodev1 "example.com/backend/holdfast/node/v1"
	webhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"modernc.org/sqlite"
	sqlite3 "modernc.org/sqlite/lib"
)

type backend struct {
	books   *sql.DB
	node    nodev1.NodeClient
	webhook *webhooks.Webhook
}

var errBadRequest = errors.New("bad request")
var scopeCaveat = regexp.MustCompile(`scope ([\w-]+)\x00`)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: backend FOLDER GATEWAY PORT")
	}
	file := func(name string) string { return filepath.Join(os.Args[1], name) }
	tls := grpc.WithTransportCredentials(must(credentials.NewClientTLSFromFile(file("tls.cert"), "")))
	books := must(sql.Open("sqlite", file("books.db")+"?_pragma=busy_timeout(5000)"))
	b := backend{
		books:   books,
		node:    nodev1.NewNodeClient(must(grpc.NewClient(os.Args[2], tls, withToken(file("token"), books)))),
		webhook: must(webhooks.NewWebhook(must(read(file("webhook.secret"))))),
	}
	must(b.books.Exec(must(read(file("books.sql")))))
	// A second copy fails here, before it could send anything.
	listener := must(net.Listen("tcp", "127.0.0.1:"+os.Args[3]))
	go b.settleWithdrawals()
	log.Fatal(http.Serve(listener, b))
}

// withToken reads the token for each call, so that you can replace it. The timeout outlasts the gateway's wait for a leader.
func withToken(file string, books *sql.DB) grpc.DialOption {
	return grpc.WithUnaryInterceptor(func(ctx context.Context, method string, request, reply any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		token, err := read(file)
		if err != nil {
			return err
		}
		macaroon, err := hex.DecodeString(token)
		if err != nil {
			return err
		}
		// A macaroon names its scope in a caveat. The books refuse any but their own.
		scope := ""
		if caveat := scopeCaveat.FindSubmatch(macaroon); caveat != nil {
			scope = string(caveat[1])
		}
		if _, err := books.Exec("INSERT INTO scope VALUES (?) ON CONFLICT DO NOTHING", scope); err != nil {
			return err
		}
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
		ctx, cancel := context.WithTimeout(ctx, 90*time.Second)
		defer cancel()
		return invoke(ctx, method, request, reply, conn, options...)
	})
}

func (b backend) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	answer, err := b.answer(r)
	w.Header().Set("Content-Type", "application/json")
	if err != nil {
		refusal, isSQLite := errors.AsType[*sqlite.Error](err)
		if errors.Is(err, errBadRequest) || isSQLite && refusal.Code()&0xff == sqlite3.SQLITE_CONSTRAINT {
			w.WriteHeader(http.StatusBadRequest)
		} else {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		answer = map[string]string{"error": err.Error()}
	}
	if err := json.NewEncoder(w).Encode(answer); err != nil {
		log.Print(err)
	}
}

// answer serves the webhook, and your own front end. An invoice or address gets its owner before anybody can pay it.
func (b backend) answer(r *http.Request) (map[string]string, error) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}
	if r.URL.Path == "/webhook" {
		return map[string]string{}, b.receiveEvent(body, r.Header)
	}
	var fields map[string]string
	if json.Unmarshal(body, &fields) != nil || fields["customer"] == "" {
		return nil, fmt.Errorf("%w: send an object of strings, with a customer", errBadRequest)
	}
	customer := fields["customer"]
	switch r.URL.Path {
	case "/invoices":
		msat, err := strconv.ParseInt(fields["amount_msat"], 10, 64)
		if err != nil {
			return nil, fmt.Errorf("%w: amount_msat: %w", errBadRequest, err)
		}
		invoice, err := b.node.CreateInvoice(r.Context(), &nodev1.CreateInvoiceRequest{AmountMsat: &msat})
		if err != nil {
			return nil, err
		}
		_, err = b.books.Exec("INSERT INTO owners VALUES (?, ?)", invoice.PaymentHash, customer)
		return map[string]string{"invoice": invoice.Invoice}, err
	case "/addresses":
		address, err := b.node.NewAddress(r.Context(), &nodev1.NewAddressRequest{})
		if err != nil {
			return nil, err
		}
		_, err = b.books.Exec("INSERT INTO owners VALUES (?, ?)", address.Address, customer)
		return map[string]string{"address": address.Address}, err
	case "/withdrawals":
		_, err := b.books.Exec("INSERT INTO withdrawals VALUES (?, ?, ?, ?, ?, ?, 'open') ON CONFLICT DO NOTHING",
			fields["id"], customer, fields["kind"], fields["destination"], fields["amount_msat"], fields["fee_msat"])
		if err != nil {
			return nil, err
		}
		var state string
		err = b.books.QueryRow("SELECT state FROM withdrawals WHERE id = ?", fields["id"]).Scan(&state)
		return map[string]string{"state": state}, err
	case "/balance":
		var msat string
		err := b.books.QueryRow("SELECT coalesce(sum(balance_msat), 0) FROM balances WHERE customer = ?", customer).Scan(&msat)
		return map[string]string{"balance_msat": msat}, err
	}
	return nil, fmt.Errorf("%w: %s is no route", errBadRequest, r.URL.Path)
}

func (b backend) receiveEvent(body []byte, headers http.Header) error {
	// The signature covers the raw bytes.
	if err := b.webhook.Verify(body, headers); err != nil {
		return fmt.Errorf("%w: %w", errBadRequest, err)
	}
	var envelope struct{ Data json.RawMessage }
	if err := json.Unmarshal(body, &envelope); err != nil {
		return err
	}
	var event nodev1.Event
	// A newer gateway may send more fields, and more kinds of events.
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(envelope.Data, &event); err != nil {
		return err
	}
	const record = "INSERT INTO deposit_events VALUES (?, ?, ?, ?)"
	var err error
	switch payment, deposit := event.GetPayment(), event.GetDeposit(); event.Kind {
	case nodev1.EventKind_EVENT_KIND_PAYMENT_SUCCEEDED:
		if payment.GetDirection() == nodev1.PaymentDirection_PAYMENT_DIRECTION_INBOUND {
			_, err = b.books.Exec(record, payment.PaymentHash, payment.PaymentHash, payment.GetAmountMsat(), event.Sequence)
		}
	case nodev1.EventKind_EVENT_KIND_DEPOSIT_CONFIRMED:
		_, err = b.books.Exec(record, deposit.GetOutpoint(), deposit.GetAddress(), deposit.GetAmountSat()*1000, event.Sequence)
	case nodev1.EventKind_EVENT_KIND_DEPOSIT_TAKEN_BACK, nodev1.EventKind_EVENT_KIND_DEPOSIT_GONE:
		_, err = b.books.Exec(record, deposit.GetOutpoint(), deposit.GetAddress(), 0, event.Sequence)
	}
	return err
}

func read(file string) (string, error) {
	content, err := os.ReadFile(file)
	return strings.TrimSpace(string(content)), err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
