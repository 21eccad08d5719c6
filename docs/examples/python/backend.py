"""An exchange's back end: it credits each deposit once, and pays or refunds each withdrawal. See ../README.md."""

import json
import logging
import re
import sqlite3
import ssl
import sys
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Literal

import httpx
from holdfast import AuthenticatedClient, models
from holdfast.api.default import (
    create_invoice,
    get_payment,
    get_withdrawal,
    new_address,
    pay_invoice,
    send_coins,
)
from standardwebhooks import Webhook, WebhookVerificationError

FOLDER, GATEWAY, PORT = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
TLS = ssl.create_default_context(cafile=FOLDER / "tls.cert")
WEBHOOK = Webhook((FOLDER / "webhook.secret").read_text().strip())
# After any other error, the same call may still succeed.
REFUSALS = {"REFUSED", "INVALID_FIELD", "ALREADY_EXISTS"}
CONFIRMATIONS = 6

type State = Literal["open", "paid", "refunded"]


class GatewayError(Exception):
    """The gateway has not answered with what was asked for."""


def gateway() -> AuthenticatedClient:
    """Reads the token again, so that you can replace it. The timeout outlasts the gateway's wait for a leader."""
    token = (FOLDER / "token").read_text().strip()
    # A macaroon names its scope in a caveat. The books refuse any but their own.
    caveat = re.search(rb"scope ([\w-]+)\0", bytes.fromhex(token))
    sql("INSERT INTO scope VALUES (?) ON CONFLICT DO NOTHING", caveat[1].decode() if caveat else "")
    return AuthenticatedClient(f"https://{GATEWAY}", token=token, verify_ssl=TLS, timeout=httpx.Timeout(90))


def sql(statement: str, *values: object) -> list[sqlite3.Row]:
    """Runs and commits one statement."""
    with closing(sqlite3.connect(FOLDER / "books.db")) as books, books:
        books.row_factory = sqlite3.Row
        return books.execute(statement, values).fetchall()


def settle_withdrawals() -> None:
    """Only this thread sends withdrawals, so no retry can follow the lookup that leads to a refund."""
    while True:
        for withdrawal in sql("SELECT * FROM withdrawals WHERE state = 'open' ORDER BY rowid"):
            try:
                with gateway() as client:
                    # Repeat the request first: a restored node finds a lost withdrawal only by its request.
                    send(client, withdrawal)
                    state = look_up(client, withdrawal)
                if state != "open":
                    sql("UPDATE withdrawals SET state = ? WHERE id = ?", state, withdrawal["id"])
            # This includes a state that is newer than the generated client.
            except Exception as error:  # noqa: BLE001
                logging.getLogger().warning("withdrawal %s stays open: %r", withdrawal["id"], error)
        time.sleep(1)


def send(client: AuthenticatedClient, withdrawal: sqlite3.Row) -> None:
    """Sends the stored request under its key, and raises unless the gateway accepts it, or refuses it for good."""
    key, to, amount, fee = (withdrawal[name] for name in ("id", "destination", "amount_msat", "fee_msat"))
    answer: object
    if withdrawal["kind"] == "lightning":
        # With `amount_msat`, the gateway refuses an invoice for another amount than the customer was charged.
        # With `allow_internal`, the node settles another customer's invoice, and reports it like any deposit.
        payment = models.PayInvoiceBody(
            invoice=to, amount_msat=str(amount), max_fee_msat=str(fee), wait="0s", allow_internal=True
        )
        answer = pay_invoice.sync(client=client, body=payment, idempotency_key=key)
    else:
        coins = models.SendCoinsBody(
            address=to, amount_sat=str(amount // 1000), max_fee_sat=str(fee // 1000), send_when_approved=True
        )
        answer = send_coins.sync(client=client, body=coins, idempotency_key=key)
    if isinstance(answer, models.Error):
        # A pause of the signers ends, and the same request then succeeds.
        if answer.reason not in REFUSALS or answer.rule == "paused":
            raise GatewayError(answer)
        # A refused retry says nothing about the first call, so this is no reason to refund.
        logging.getLogger().warning("withdrawal %s is refused: %s", key, answer.message)


def look_up(client: AuthenticatedClient, withdrawal: sqlite3.Row) -> State:
    """Only this lookup decides. It goes by `reason`, because a bare 404 may come from a proxy."""
    call = get_payment if withdrawal["kind"] == "lightning" else get_withdrawal
    match call.sync(client=client, idempotency_key=withdrawal["id"]):
        case models.Payment(status=models.PaymentStatus.PAYMENT_STATUS_SUCCEEDED):
            return "paid"
        case models.Withdrawal(state=models.WithdrawalState.WITHDRAWAL_STATE_SENT, confirmations=int(confirmations)):
            return "paid" if confirmations >= CONFIRMATIONS else "open"
        case (
            models.Payment(status=models.PaymentStatus.PAYMENT_STATUS_FAILED)
            | models.Withdrawal(state=models.WithdrawalState.WITHDRAWAL_STATE_FAILED)
            | models.Error(reason="NOT_FOUND")
        ):
            return "refunded"
        case models.Error() as error:
            raise GatewayError(error)
    return "open"


def receive_event(body: Any) -> None:
    """Reads the type first, because the generated client cannot parse a kind of event that it does not know."""
    if body["type"] not in ("payment.succeeded", "deposit.confirmed", "deposit.taken_back", "deposit.gone"):
        return
    event = models.WebhookBody.from_dict(body).data
    record = "INSERT INTO deposit_events VALUES (?, ?, ?, ?)"
    if (payment := event.payment) and payment.direction == models.PaymentDirection.PAYMENT_DIRECTION_INBOUND:
        sql(record, payment.payment_hash, payment.payment_hash, payment.amount_msat, event.sequence)
    elif deposit := event.deposit:
        msat = int(str(deposit.amount_sat)) * 1000 if body["type"] == "deposit.confirmed" else 0
        sql(record, deposit.outpoint, deposit.address, msat, event.sequence)


def answer_request(path: str, request: dict[str, str]) -> dict[str, object]:
    """Serves your own front end. An invoice or address gets its owner before anybody can pay it."""
    customer = request["customer"]
    match path:
        case "/invoices":
            with gateway() as client:
                terms = models.CreateInvoiceBody(amount_msat=request["amount_msat"])
                invoice = create_invoice.sync(client=client, body=terms)
            if not isinstance(invoice, models.Invoice):
                raise GatewayError(invoice)
            sql("INSERT INTO owners VALUES (?, ?)", invoice.payment_hash, customer)
            return {"invoice": invoice.invoice}
        case "/addresses":
            with gateway() as client:
                address = new_address.sync(client=client, body=models.NewAddressBody())
            if not isinstance(address, models.WalletAddress):
                raise GatewayError(address)
            sql("INSERT INTO owners VALUES (?, ?)", address.address, customer)
            return {"address": address.address}
        case "/withdrawals":
            values = (request[name] for name in ("id", "customer", "kind", "destination", "amount_msat", "fee_msat"))
            sql("INSERT INTO withdrawals VALUES (?, ?, ?, ?, ?, ?, 'open') ON CONFLICT DO NOTHING", *values)
            return {"state": sql("SELECT state FROM withdrawals WHERE id = ?", request["id"])[0][0]}
        case "/balance":
            balance = sql("SELECT coalesce(sum(balance_msat), 0) FROM balances WHERE customer = ?", customer)
            return {"balance_msat": str(balance[0][0])}
    raise ValueError(f"{path} is no route")


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            if self.path == "/webhook":
                # The signature covers the raw bytes.
                receive_event(WEBHOOK.verify(body, dict(self.headers)))
                self.reply(200, {})
            else:
                self.reply(200, answer_request(self.path, json.loads(body)))
        except (KeyError, ValueError, sqlite3.IntegrityError, WebhookVerificationError) as error:
            self.reply(400, {"error": repr(error)})
        except (GatewayError, httpx.HTTPError, sqlite3.OperationalError) as error:
            self.reply(503, {"error": repr(error)})

    def reply(self, status: int, answer: dict[str, object]) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


if __name__ == "__main__":
    with closing(sqlite3.connect(FOLDER / "books.db")) as new_books:
        new_books.executescript((FOLDER / "books.sql").read_text())
    # A second copy fails here, before it could send anything.
    server = ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    settle_withdrawals()
