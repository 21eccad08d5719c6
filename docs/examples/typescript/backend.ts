// An exchange's back end: it credits each deposit once, and pays or refunds each withdrawal. See ../README.md.

import type { IncomingMessage } from "node:http";
import { buffer } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { Webhook } from "standardwebhooks";
import { change, createInvoice, gateway, HttpError, read, type Schemas, select, serve } from "./common.js";

type Withdrawal = Record<"id" | "kind" | "destination" | "amount_msat" | "fee_msat", string>;
type State = "open" | "paid" | "refunded";

// After any other error, the same call may still succeed.
const REFUSALS = ["REFUSED", "INVALID_FIELD", "ALREADY_EXISTS"];
const CONFIRMATIONS = 6;
const webhook = new Webhook(read("webhook.secret"));

/** Reads the token again, so that you can replace it. */
function token(): string {
  const hex = read("token");
  // A macaroon names its scope in a caveat. The books refuse any but their own.
  const caveat = /scope ([\w-]+)\0/.exec(Buffer.from(hex, "hex").toString("latin1"));
  change("INSERT INTO scope VALUES (?) ON CONFLICT DO NOTHING", caveat?.[1] ?? "");
  return hex;
}

/** Only this loop sends withdrawals, so no retry can follow the lookup that leads to a refund. */
async function settleWithdrawals(): Promise<never> {
  const open = `SELECT id, kind, destination, CAST(amount_msat AS TEXT) AS amount_msat, CAST(fee_msat AS TEXT) AS fee_msat
    FROM withdrawals WHERE state = 'open' ORDER BY rowid`;
  for (;;) {
    for (const withdrawal of select<Withdrawal>(open)) {
      try {
        // Repeat the request first: a restored node finds a lost withdrawal only by its request.
        await send(withdrawal);
        const state = await lookUp(withdrawal);
        if (state !== "open") change("UPDATE withdrawals SET state = ? WHERE id = ?", state, withdrawal.id);
      } catch (error) {
        console.error(`withdrawal ${withdrawal.id} stays open: ${error}`);
      }
    }
    await sleep(1000);
  }
}

/** Sends the stored request under its key, and throws unless the gateway accepts it, or refuses it for good. */
async function send({ id, kind, destination, amount_msat, fee_msat }: Withdrawal): Promise<void> {
  const params = { header: { "Idempotency-Key": id } };
  const sat = (msat: string) => String(BigInt(msat) / 1000n);
  const { data, error } =
    kind === "lightning"
      ? await gateway(token()).POST("/holdfast/v1/payments/invoice", {
          params,
          // With `amount_msat`, the gateway refuses an invoice for another amount than the customer was charged.
          // With `allow_internal`, the node settles another customer's invoice, and reports it like any deposit.
          body: { invoice: destination, amount_msat, max_fee_msat: fee_msat, wait: "0s", allow_internal: true },
        })
      : await gateway(token()).POST("/holdfast/v1/wallet/transactions", {
          params,
          body: {
            address: destination,
            amount_sat: sat(amount_msat),
            max_fee_sat: sat(fee_msat),
            send_when_approved: true,
          },
        });
  if (data) return;
  // A pause of the signers ends, and the same request then succeeds.
  if (!REFUSALS.includes(error?.reason) || error.rule === "paused") throw new Error(JSON.stringify(error));
  // A refused retry says nothing about the first call, so this is no reason to refund.
  console.error(`withdrawal ${id} is refused: ${error.message}`);
}

/** Only this lookup decides. */
async function lookUp({ id, kind }: Withdrawal): Promise<State> {
  const params = { query: { idempotency_key: id } };
  if (kind === "lightning") {
    const { data, error } = await gateway(token()).GET("/holdfast/v1/payment", { params });
    if (!data) return refundIfUnknown(error);
    if (data.status === "PAYMENT_STATUS_FAILED") return "refunded";
    return data.status === "PAYMENT_STATUS_SUCCEEDED" ? "paid" : "open";
  }
  const { data, error } = await gateway(token()).GET("/holdfast/v1/wallet/withdrawal", { params });
  if (!data) return refundIfUnknown(error);
  if (data.state === "WITHDRAWAL_STATE_FAILED") return "refunded";
  return data.state === "WITHDRAWAL_STATE_SENT" && (data.confirmations ?? 0) >= CONFIRMATIONS ? "paid" : "open";
}

/** Goes by `reason`, because a bare 404 may come from a proxy. */
function refundIfUnknown(error?: Schemas["Error"]): State {
  if (error?.reason === "NOT_FOUND") return "refunded";
  throw new Error(JSON.stringify(error));
}

function receiveEvent(body: Buffer, headers: IncomingMessage["headers"]): void {
  let event: Schemas["WebhookBody"];
  try {
    // The signature covers the raw bytes.
    event = webhook.verify(body, headers as Record<string, string>) as Schemas["WebhookBody"];
  } catch (error) {
    throw new HttpError(400, String(error));
  }
  const { payment, deposit, sequence } = event.data;
  const record = "INSERT INTO deposit_events VALUES (?, ?, ?, ?)";
  if (event.type === "payment.succeeded" && payment?.direction === "PAYMENT_DIRECTION_INBOUND") {
    change(record, payment.payment_hash, payment.payment_hash, payment.amount_msat, sequence);
  } else if (event.type === "deposit.confirmed" && deposit?.amount_sat) {
    change(record, deposit.outpoint, deposit.address, String(BigInt(deposit.amount_sat) * 1000n), sequence);
  } else if (["deposit.taken_back", "deposit.gone"].includes(event.type) && deposit) {
    change(record, deposit.outpoint, deposit.address, "0", sequence);
  }
}

/** Serves the webhook, and your own front end. */
async function answer(request: IncomingMessage): Promise<object> {
  const body = await buffer(request);
  if (request.url === "/webhook") {
    receiveEvent(body, request.headers);
    return {};
  }
  const fields = JSON.parse(body.toString());
  const field = (name: string): string => {
    if (typeof fields[name] !== "string") throw new HttpError(400, `${name} must be a string`);
    return fields[name];
  };
  const customer = field("customer");
  switch (request.url) {
    case "/invoices":
      return { invoice: await createInvoice(token(), customer, { amount_msat: field("amount_msat") }) };
    case "/addresses": {
      const { data, error } = await gateway(token()).POST("/holdfast/v1/wallet/addresses", { body: {} });
      if (!data) throw new Error(JSON.stringify(error));
      change("INSERT INTO owners VALUES (?, ?)", data.address, customer);
      return { address: data.address };
    }
    case "/withdrawals": {
      const values = ["id", "customer", "kind", "destination", "amount_msat", "fee_msat"].map(field);
      change("INSERT INTO withdrawals VALUES (?, ?, ?, ?, ?, ?, 'open') ON CONFLICT DO NOTHING", ...values);
      return select("SELECT state FROM withdrawals WHERE id = ?", field("id"))[0];
    }
    case "/balance": {
      const balance = "SELECT CAST(balance_msat AS TEXT) AS balance_msat FROM balances WHERE customer = ?";
      return select(balance, customer)[0] ?? { balance_msat: "0" };
    }
    case "/names":
      change("INSERT INTO names VALUES (?, ?)", field("name"), customer);
      return {};
  }
  throw new HttpError(400, `${request.url} is no route`);
}

// A second copy fails here, before it could send anything.
await serve(answer, (error) => ({ error: error.message }));
await settleWithdrawals();
