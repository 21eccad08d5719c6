// Lets anybody pay NAME@DOMAIN (LUD-06 and LUD-16). It shares the books with backend.ts, which credits the payments.
// It is a program of its own because anybody can reach it. Give it an `invoice` token with a scope of its own.

import { hash } from "node:crypto";
import type { IncomingMessage } from "node:http";
import { createInvoice, HttpError, read, select, serve } from "./common.js";

const domain = process.argv[5];
const invoicesPerMinute = Number(process.argv[6] ?? 300);
if (!domain || !(invoicesPerMinute > 0)) throw new Error("usage: lnurl.js FOLDER GATEWAY PORT DOMAIN [INVOICES_PER_MINUTE]");

const MIN_MSAT = 1000;
const MAX_MSAT = 1_000_000_000;
/** The times of the last minute's invoices, oldest first. */
const recent: number[] = [];

async function answer(request: IncomingMessage): Promise<object> {
  const url = new URL(request.url ?? "", `https://${domain}`);
  // A phone's keyboard begins the name with a capital, and some wallets pass it on as it was typed.
  const path = url.pathname.toLowerCase();
  const [, name = "", isCallback] = /^\/\.well-known\/lnurlp\/([a-z0-9._-]+)(\/invoice)?$/.exec(path) ?? [];
  const [owner] = select("SELECT customer FROM names WHERE name = ?", name);
  if (!owner) throw new HttpError(404, "nobody has this address");
  // Wallets compare the invoice's description hash with the hash of exactly this string.
  const metadata = JSON.stringify([
    ["text/plain", `Deposit for ${name}@${domain}`],
    ["text/identifier", `${name}@${domain}`],
  ]);
  if (!isCallback) {
    const callback = `https://${domain}${path}/invoice`;
    return { tag: "payRequest", callback, minSendable: MIN_MSAT, maxSendable: MAX_MSAT, metadata };
  }
  const amount_msat = url.searchParams.get("amount") ?? "";
  if (!/^\d{1,19}$/.test(amount_msat) || BigInt(amount_msat) < MIN_MSAT || BigInt(amount_msat) > MAX_MSAT) {
    throw new HttpError(400, `the amount must be from ${MIN_MSAT} to ${MAX_MSAT} msat`);
  }
  countInvoice();
  const description_hash = hash("sha256", metadata);
  const pr = await createInvoice(read("lnurl.token"), owner.customer, { amount_msat, description_hash, expiry: "600s" });
  return { pr, routes: [] };
}

/** The signers keep a record of each invoice, and refuse all invoices once those fill their quota. So limit the total. */
function countInvoice(): void {
  const now = performance.now();
  while (recent.length > 0 && recent[0] <= now - 60_000) recent.shift();
  if (recent.length >= invoicesPerMinute) throw new HttpError(429, "too many requests: try again in a minute");
  recent.push(now);
}

await serve(
  answer,
  (error) => ({ status: "ERROR", reason: error instanceof HttpError ? error.message : "try again later" }),
  // Some wallets run in a browser.
  { "Access-Control-Allow-Origin": "*" },
);
