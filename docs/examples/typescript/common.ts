// What both programs use: the books, the gateway's client, and an HTTP server.

import { readFileSync } from "node:fs";
import { createServer, type IncomingMessage } from "node:http";
import { DatabaseSync } from "node:sqlite";
import createClient from "openapi-fetch";
import type { components, paths } from "./holdfast.js";

export type Schemas = components["schemas"];

const [folder, gatewayAddress, port] = process.argv.slice(2);

export function read(file: string): string {
  return readFileSync(`${folder}/${file}`, "utf8").trim();
}

const SQLITE_CONSTRAINT = 19;
const books = new DatabaseSync(`${folder}/books.db`, { timeout: 5000 });
books.exec(`PRAGMA synchronous = FULL; ${read("books.sql")}`);

/** Select amounts as text, because a number cannot hold every 64-bit integer. */
export function select<Row = Record<string, string>>(statement: string, ...values: string[]): Row[] {
  return books.prepare(statement).all(...values) as Row[];
}

/** Runs and commits one statement. */
export function change(statement: string, ...values: (string | undefined)[]): void {
  try {
    books.prepare(statement).run(...values.map((value) => value ?? null));
  } catch (error) {
    const { errcode = 0, message } = error as Error & { errcode?: number };
    // The upper bits say which kind of constraint has failed.
    throw (errcode & 0xff) === SQLITE_CONSTRAINT ? new HttpError(400, message) : error;
  }
}

/** The timeout outlasts the gateway's wait for a leader. */
export function gateway(token: string) {
  return createClient<paths>({
    baseUrl: `https://${gatewayAddress}`,
    headers: { Authorization: `Bearer ${token}` },
    fetch: (request) => fetch(request, { signal: AbortSignal.timeout(90_000) }),
  });
}

/** An error whose message the caller may see. */
export class HttpError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

/** Returns an invoice that has its owner before anybody can pay it. */
export async function createInvoice(
  token: string,
  customer: string,
  body: { amount_msat: string; description_hash?: string; expiry?: string },
): Promise<string> {
  const { data, error } = await gateway(token).POST("/holdfast/v1/invoices", { body });
  if (!data?.invoice) throw new Error(JSON.stringify(error));
  change("INSERT INTO owners VALUES (?, ?)", data.payment_hash, customer);
  return data.invoice;
}

/** Answers each request with JSON, and resolves once the port is open. */
export function serve(
  answer: (request: IncomingMessage) => Promise<object>,
  describe: (error: Error) => object,
  headers: Record<string, string> = {},
): Promise<void> {
  const server = createServer(async (request, response) => {
    const reply = (status: number, body: object) =>
      response.writeHead(status, { "Content-Type": "application/json", ...headers }).end(JSON.stringify(body));
    try {
      reply(200, await answer(request));
    } catch (error) {
      if (!(error instanceof HttpError)) console.error(error);
      reply(error instanceof HttpError ? error.status : 503, describe(error as Error));
    }
  });
  return new Promise((resolve) => server.listen(Number(port), "127.0.0.1", resolve));
}
