// Runs a seeded random mix of payments, refunds, authorizations, captures and voids from the .proto files alone,
// kills the gateway in the middle, and compares every outcome and balance with a model of its own.
//
//   node mix.mjs CLUSTER_FOLDER PROTO_FOLDER PORT GATEWAY_PID SEED
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

const [folder, protos, port, gatewayPid, seed] = process.argv.slice(2);
const WORKERS = 6;
const STEPS = 40;
const pem = (name) => readFileSync(join(folder, "certs", name));
const read = { includeDirs: [protos], enums: String, longs: Number, defaults: true };
const { interbank } = grpc.loadPackageDefinition(loader.loadSync("interbank/v1/payment.proto", read));
const client = new interbank.v1.PaymentService(
  `localhost:${port}`,
  grpc.credentials.createSsl(pem("ca/ca.crt"), pem("client/shell.key"), pem("client/shell.crt")),
  { "grpc.ssl_target_name_override": "gateway.payments.local", "grpc.max_reconnect_backoff_ms": 500 },
);

const { INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED, FAILED_PRECONDITION, UNAUTHENTICATED } = grpc.status;
const FINAL = [INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED, FAILED_PRECONDITION, UNAUTHENTICATED];
const sessions = {};
const seen = {};
const count = (name) => (seen[name] = (seen[name] ?? 0) + 1);

async function call(user, method, request) {
  for (;;) {
    try {
      const metadata = sessions[user] ?? new grpc.Metadata();
      return await promisify(client[method]).bind(client)(request, metadata, { deadline: Date.now() + 10_000 });
    } catch (error) {
      if (FINAL.includes(error.code)) throw error;
      count(`retried ${grpc.status[error.code]}`);
      await sleep(100);
    }
  }
}

const USERS = ["alice", "bob", "charlie"];
const owner = (account) => account.split("@")[0];
async function readBalances() {
  const responses = await Promise.all(USERS.map((user) => call(user, "GetBalance", {})));
  const balances = responses.flatMap((each) => each.balances);
  if (responses.some((each) => each.unavailableBanks.length) || balances.some((each) => each.heldMinor))
    return sleep(100).then(readBalances);
  return Object.fromEntries(balances.map((each) => [each.account, { posted: each.postedMinor, reserved: each.reservedMinor }]));
}

for (const user of USERS) {
  const { token } = await call(user, "Login", { user, password: `${user}123` });
  (sessions[user] = new grpc.Metadata()).set("authorization", `Bearer ${token}`);
}

// The model. Amounts are so small that no account runs out, and each worker has its own originals.
const balances = await readBalances();
const originals = [];
const sent = [];
function move(from, to, amount) {
  balances[from].posted -= amount;
  balances[to].posted += amount;
}

// Returns the reason for which the gateway must decline a follow-on, if there is one.
function objection(method, original, amount) {
  if (method === "Refund") {
    if (!original.paid) return "NOT_REFUNDABLE";
    return amount === 0 || original.refunded + amount > original.paid ? "EXCEEDS_REFUNDABLE" : undefined;
  }
  if (original.state === "UNSPECIFIED") return "NOT_AN_AUTHORIZATION";
  if (original.state !== "AUTHORIZED") return `ALREADY_${original.state}`;
  return amount > original.amountMinor ? "EXCEEDS_AUTHORIZED" : undefined;
}

// Returns whether the request committed. Only the crash may decline one that the model accepts.
async function submit(user, method, request, expected) {
  const response = await call(user, method, request);
  const { outcome, reason } = response.payment ?? response;
  const actual = outcome === "OUTCOME_COMMITTED" ? undefined : reason.replace("DECLINE_REASON_", "");
  if (!["BANK_UNAVAILABLE", "ABORTED_BY_BANK"].includes(actual))
    assert.equal(actual, expected, `${method} ${JSON.stringify(request)}: ${actual}, not ${expected}`);
  count(actual ?? method);
  if (sent.push({ user, method, request, outcome, reason }) === (WORKERS * STEPS) / 2)
    process.kill(Number(gatewayPid), "SIGKILL");
  return !actual;
}

async function work(worker) {
  let state = Number(seed) * 1000 + worker + 1;
  const below = (limit) => (state = (state * 48271) % 2147483647) % limit;
  const pick = (items) => items[below(items.length)];
  const own = [];
  for (let step = 0; step < STEPS; step++) {
    const method = pick(["Pay", "Authorize", "Authorize", ...(own.length ? ["Refund", "Refund", "Capture", "Capture", "Void"] : [])]);
    const paymentId = randomUUID();
    if (method === "Pay" || method === "Authorize") {
      const payerAccount = pick(Object.keys(balances).sort());
      const payeeAccount = pick(Object.keys(balances).sort().filter((each) => owner(each) !== owner(payerAccount)));
      const request = { paymentId, payerAccount, payeeAccount, amountMinor: 1 + below(500), currency: "INR" };
      if (!(await submit(owner(payerAccount), method, request))) continue;
      const paid = method === "Pay" ? request.amountMinor : 0;
      move(payerAccount, payeeAccount, paid);
      balances[payerAccount].reserved += request.amountMinor - paid;
      own.push({ ...request, paid, refunded: 0, refundIds: [], state: paid ? "UNSPECIFIED" : "AUTHORIZED" });
      continue;
    }
    const original = pick(own.slice(-3));
    const { payerAccount, payeeAccount } = original;
    const part = method !== "Void" && below(3) ? 1 + below(original.amountMinor + 100) : undefined;
    const amount = part ?? (method === "Refund" ? original.paid - original.refunded : original.amountMinor);
    const request = { paymentId, originalId: original.paymentId, originalPayer: owner(payerAccount), amountMinor: part };
    if (!(await submit(owner(payeeAccount), method, request, objection(method, original, amount)))) continue;
    if (method === "Refund") {
      move(payeeAccount, payerAccount, amount);
      original.refunded += amount;
      original.refundIds.push(paymentId);
    } else {
      Object.assign(original, method === "Void" ? { state: "VOIDED" } : { state: "CAPTURED", paid: amount });
      move(payerAccount, payeeAccount, original.paid);
      balances[payerAccount].reserved -= original.amountMinor;
    }
  }
  originals.push(...own);
}

await Promise.all(Array.from({ length: WORKERS }, (_, worker) => work(worker)));
for (const { user, method, request, outcome, reason } of sent) {
  const response = await call(user, method, request);
  const again = response.payment ?? response;
  assert.deepEqual([again.outcome, again.reason, response.replayed], [outcome, reason, true]);
}
for (const { paymentId, payerAccount, payeeAccount, state, paid, refunded, refundIds } of originals) {
  const { payment } = await call(owner(payeeAccount), "GetPayment", { paymentId, payer: owner(payerAccount) });
  assert.deepEqual(
    [payment.authorizationState, payment.capturedMinor, payment.refundedMinor, payment.refundIds.sort()],
    [`AUTHORIZATION_STATE_${state}`, state === "CAPTURED" ? paid : 0, refunded, refundIds.sort()],
  );
}
assert.deepEqual(await readBalances(), balances);
client.close();
console.log(JSON.stringify(seen));
