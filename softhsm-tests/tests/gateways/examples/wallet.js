// wallet.js LIBRARY NAME SAT ORIGIN: prints the invoice that this LNURL library gets for NAME@exchange.example.

const assert = require("node:assert");
const [library, name, sat, origin] = process.argv.slice(2);
const address = `${name}@exchange.example`;

// This replaces DNS and the exchange's HTTPS proxy.
const direct = fetch;
globalThis.fetch = (text) => {
  const url = new URL(text);
  assert.equal(url.origin, "https://exchange.example");
  return direct(origin + url.pathname + url.search);
};

const libraries = {
  async "lightning-tools"() {
    const payee = new (require("@getalby/lightning-tools").LightningAddress)(address, { proxy: false });
    await payee.fetch();
    assert.equal(payee.lnurlpData.identifier, address);
    return (await payee.requestInvoice({ satoshi: Number(sat) })).paymentRequest;
  },
  async "lnurl-pay"() {
    const fetchGet = async ({ url, params }) => (await fetch(`${url}?${new URLSearchParams(params)}`)).json();
    const request = { lnUrlOrAddress: address, tokens: Number(sat), validateInvoice: true, fetchGet };
    const { invoice, hasValidDescriptionHash } = await require("lnurl-pay").requestInvoice(request);
    assert(hasValidDescriptionHash);
    return invoice;
  },
};
libraries[library]().then(console.log);
