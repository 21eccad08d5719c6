// ln-service.js LIBRARY LOGIN_FILE PORT: `POST /NAME` calls that function of the library.
// `GET /seen` has what its subscription saw.
'use strict';

const { readFileSync } = require('node:fs');
const { createServer } = require('node:http');
const { json } = require('node:stream/consumers');
const { inspect } = require('node:util');

const [name, loginFile, port] = process.argv.slice(2);
const library = require(name);
const { lnd } = library.authenticatedLndGrpc(JSON.parse(readFileSync(loginFile, 'utf8')));
const seen = { invoices: [], errors: [] };

const subscription = library.subscribeToInvoices({ lnd });
subscription.on('invoice_updated', (invoice) => seen.invoices.push(invoice));
subscription.on('error', (error) => seen.errors.push(inspect(error)));
subscription.on('end', () => seen.errors.push('the subscription has ended'));

createServer(async (request, response) => {
  try {
    const answer = request.method === 'GET' ? seen : await library[request.url.slice(1)]({ lnd, ...(await json(request)) });
    response.end(JSON.stringify(answer ?? null));
  } catch (error) {
    response.writeHead(500).end(JSON.stringify(inspect(error, { depth: 4 })));
  }
}).listen(Number(port), '127.0.0.1');
