// A client in another language, from the .proto files and a client certificate alone:
// logs in, pays, sends the same payment again, and looks at the history.
//
//   npm install @grpc/grpc-js @grpc/proto-loader
//   node client.mjs CLUSTER_FOLDER PROTO_FOLDER PORT        (the password comes from CLUSTER_PASSWORD)
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

const [folder, protos, port] = process.argv.slice(2);
const pem = (name) => readFileSync(join(folder, "certs", name));
// Amounts come as text: JavaScript's numbers are not exact beyond 2^53.
const read = { includeDirs: [protos], enums: String, longs: String, defaults: true };
const { interbank } = grpc.loadPackageDefinition(loader.loadSync("interbank/v1/payment.proto", read));
const credentials = grpc.credentials.createSsl(pem("ca/ca.crt"), pem("client/shell.key"), pem("client/shell.crt"));
const options = {
  // Banks have certificates of the same authority; this name, with that of the cluster, is the gateway's alone.
  "grpc.ssl_target_name_override": "gateway.payments.local",
  // Without these it stays for minutes on a line that has gone dead on its way.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 10_000,
};
const client = new interbank.v1.PaymentService(`localhost:${port}`, credentials, options);
const metadata = new grpc.Metadata();
const call = (method, request) =>
  promisify(client[method]).bind(client)(request, metadata, { deadline: Date.now() + 10_000 });

const { INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED, FAILED_PRECONDITION, UNIMPLEMENTED } = grpc.status;
const { RESOURCE_EXHAUSTED, UNAUTHENTICATED } = grpc.status;
const REFUSED = [INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED, FAILED_PRECONDITION, UNIMPLEMENTED];

// Without a RetryInfo in its details, RESOURCE_EXHAUSTED means that the request is too large.
const isRefused = ({ code, metadata }) =>
  REFUSED.includes(code) || (code === RESOURCE_EXHAUSTED && !metadata.get("grpc-status-details-bin").length);

// All payments that find the login over share the next one: the gateway takes few at a time.
let login;
const logIn = () => (login ??= renewLogin().finally(() => (login = undefined)));

// Retries until the gateway has decided, since a payment that waits for the login may have happened already.
async function renewLogin() {
  for (;;) {
    try {
      const { token } = await call("Login", { user: "alice", password: process.env.CLUSTER_PASSWORD });
      return metadata.set("authorization", `Bearer ${token}`);
    } catch (error) {
      if (error.code === UNAUTHENTICATED || isRefused(error)) throw error;
      await sleep(1000 * Math.random());
    }
  }
}

// Sends a request until its end is known, as the first lines of payment.proto say. A program saves it before.
// Fails with UNAUTHENTICATED if the password is wrong; the outcome of a payment then stays unknown.
async function pay(request) {
  let mayArriveUntil = 0;
  for (let wait = 200; ; wait = Math.min(2 * wait, 5000)) {
    try {
      return await call("Pay", request);
    } catch (error) {
      if (error.code === UNAUTHENTICATED) await logIn();
      else if (!isRefused(error)) mayArriveUntil = Date.now() + 300_000;
      else if (Date.now() > mayArriveUntil) throw error;
      await sleep(wait * Math.random());
    }
  }
}

await logIn();
const request = {
  paymentId: randomUUID(),
  payerAccount: "alice@ICICI",
  payeeAccount: "bob@HDFC",
  amountMinor: 700,
  currency: "INR",
};
const first = await pay(request);
const again = await pay(request);
const { payments } = await call("ListPayments", { pageSize: 1 });
client.close();
console.log(JSON.stringify({ first: first.outcome, again: again.outcome, replayed: again.replayed, newest: payments[0].paymentId === request.paymentId }));
