// Uses Ride The Lightning in Chromium, one step for each POST. Arguments: its port, and the port for the steps.

const {execSync} = require('node:child_process');
const {createServer} = require('node:http');
const {json} = require('node:stream/consumers');
const {chromium} = require('playwright-core');

const [port, control] = process.argv.slice(2);
const base = `http://127.0.0.1:${port}/rtl`;
const PAGES = [
  'home', 'onchain/send/0', 'connections/channels/open', 'connections/channels/pending', 'connections/channels/closed',
  'connections/peers', 'transactions/payments', 'transactions/invoices', 'routing/forwardinghistory',
  'reports/transactions', 'network',
];
const failures = [];
let page, pending;

const button = (name, within = page) => within.getByRole('button', {name, exact: true}).first();
const dialog = () => page.getByRole('dialog').last();

// Without loading the application again, which takes seconds.
async function visit(path) {
  await page.evaluate(url => {
    history.pushState(null, '', url);
    dispatchEvent(new PopStateEvent('popstate'));
  }, `${base}/lnd/${path}`);
  await dialog().waitFor({state: 'hidden'});
}

// Leaves the last click for later. It causes a request to `path`, and then the page shows `shown(answer)`.
function prepare(target, method, path, shown) {
  pending = {target, shown, isIt: request => request.method() === method && request.url().includes(path)};
}

const steps = {
  async login(password) {
    await page.goto(`${base}/login`);
    await page.locator('#password').fill(password);
    await button('Login').click();
    await page.waitForURL('**/lnd/home');
    // A notice lasts seconds, which polling can miss on a busy machine.
    await page.evaluate(() => new MutationObserver(() => window.shown?.add(document.body.textContent))
      .observe(document.body, {subtree: true, childList: true, characterData: true}));
  },
  async pay(invoice) {
    await visit('transactions/payments');
    await button('Send Payment').click();
    await dialog().locator('[name=paymentRequest]').fill(invoice);
    await dialog().getByText('400 Sats').waitFor();
    prepare(page.locator('#sendBtn'), 'POST', '/payments/send', () => 'Payment Sent Successfully');
  },
  async invoice() {
    await visit('transactions/invoices');
    await button('Create Invoice').click();
    await dialog().locator('[name=invoiceValue]').fill('1000');
    prepare(button('Create Invoice', dialog()), 'POST', '/invoices', answer => answer.payment_request);
  },
  async address() {
    await visit('onchain/receive/0');
    prepare(button('Generate Address'), 'GET', '/newaddress', answer => answer.address);
  },
  async backup() {
    await visit('channelbackup/bckup');
    prepare(button('Backup All'), 'GET', '/backup/ALL', () => 'Backup Successful');
  },
  async verifyBackup() {
    prepare(button('Verify All'), 'POST', '/verify/ALL', () => 'Verify Successful');
    await steps.click();
    await steps.answer();
  },
  // Returns as soon as the request has left.
  async click() {
    await page.evaluate(() => void (window.shown = new Set()));
    pending.target.click().catch(error => failures.push(error.message));
    const request = await page.waitForRequest(pending.isIt);
    pending.answer = request.response().then(response => response.json()).then(async answer => {
      const wasShown = text => [...window.shown].some(all => all.toLowerCase().includes(text.toLowerCase()));
      await page.waitForFunction(wasShown, pending.shown(answer) ?? JSON.stringify(answer), {polling: 200});
      return answer;
    });
    pending.answer.catch(() => {});
  },
  answer: () => pending.answer,
  async tour() {
    await page.reload({waitUntil: 'networkidle'});
    for (const path of PAGES) {
      await visit(path);
      await page.locator('mat-progress-bar[mode=indeterminate]').first().waitFor({state: 'hidden'});
      if (!page.url().endsWith(path)) failures.push(`${path} leads to ${page.url()}`);
    }
    await page.context().browser().close();
    return failures;
  },
};

async function main() {
  const executablePath = process.env.HOLDFAST_CHROMIUM ?? execSync('command -v chromium').toString().trim();
  const args = ['--disable-gpu', '--disable-quic', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'];
  page = await (await chromium.launch({executablePath, args})).newPage({reducedMotion: 'reduce'});
  page.setDefaultTimeout(60_000);
  // For these, its server would ask public block explorers.
  await page.route(/\/api\/conf\/(rates|explorer)/, route => route.fulfill({json: {}}));
  page.on('response', response => response.status() >= 400 && failures.push(`${response.status()} ${response.url()}`));
  createServer(async (request, response) => {
    try {
      response.end(JSON.stringify(await steps[request.url.slice(1)](await json(request)) ?? null));
    } catch (error) {
      const shown = await page.locator('body').innerText();
      response.writeHead(500).end(JSON.stringify({error: error.message, failures, shown}));
    }
  }).listen(control, '127.0.0.1');
}

main();
