// Serves the ledger in the current directory. The bank's node connects over mutual TLS, and the `bank` script connects
// through a Unix socket. Start the server with `bank start`.
import fs from "node:fs";
import http from "node:http";
import https from "node:https";
import { Ledger, Rejected, check, matches } from "./ledger.mjs";

const { HOST = "127.0.0.1", PORT = "8443", CURRENCY = "INR" } = process.env;
const MAX_BODY = 4 * 1024 * 1024;
const ledger = new Ledger("journal.jsonl", CURRENCY);

function list(items) {
  check(Array.isArray(items) && items.length >= 1 && items.length <= 1000, "the list must have 1 to 1,000 items");
  return items;
}

function connector(method, url, body) {
  switch (`${method} ${url.pathname}`) {
    case "POST /v1/transfers":
      return { answers: ledger.transfer(list(body?.transfers)) };
    case "POST /v1/accounts/lookup":
      return { accounts: ledger.accounts(list(body?.names)) };
    case "GET /v1/transfers": {
      const [after, limit] = [url.searchParams.get("after"), url.searchParams.get("limit")];
      check(matches(/^[0-9]{1,19}$/, after) && matches(/^([1-9][0-9]{0,2}|1000)$/, limit), "after or limit is not valid");
      // Number rounds an `after` above 2^53, but that is beyond the end of the list either way.
      return { postings: ledger.transfers(Number(after), Number(limit)) };
    }
    default:
      throw new Rejected(404, "there is no endpoint with this method and path");
  }
}

function counter(method, url, body) {
  const [command, ...args] = list(body);
  check(["open", "link", "unlink", "freeze", "unfreeze", "close", "deposit", "withdraw"].includes(command), "no such command");
  ledger[command](...args);
  return {};
}

async function readJson(request) {
  const chunks = [];
  let size = 0;
  for await (const chunk of request) if ((size += chunk.length) <= MAX_BODY) chunks.push(chunk);
  check(size <= MAX_BODY, "the body is too large", 413);
  try {
    return size ? JSON.parse(Buffer.concat(chunks).toString()) : null;
  } catch {
    throw new Rejected(400, "the body is not JSON");
  }
}

const serve = (route) => async (request, response) => {
  let status = 200;
  let result;
  try {
    const body = await readJson(request);
    result = route(request.method, new URL(request.url, "https://localhost"), body);
  } catch (error) {
    // Report an error as an error, so that the node retries the call. Never report it as a refusal, which is final.
    if (!(error instanceof Rejected)) console.error(error);
    status = error.status ?? 500;
    result = { error: error.message };
  }
  // Every response waits for the disk. Even a repeated transfer, a lookup or a listing could reveal a change that
  // another call has made but that is not durable yet.
  await ledger.durable();
  response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(result));
};

const tls = {
  key: fs.readFileSync("server.key"),
  cert: fs.readFileSync("server.crt"),
  ca: fs.readFileSync("ca.crt"), // in place of the public CAs
  requestCert: true, // without this, Node.js does not ask for a client certificate and accepts every client
  rejectUnauthorized: true,
};
const server = https.createServer(tls, serve(connector));
server.listen(Number(PORT), HOST, () => {
  // The bank's own operations are served on a Unix socket that only this user can open, not on the node's port.
  process.umask(0o077);
  fs.rmSync("counter.sock", { force: true });
  http.createServer(serve(counter)).listen("counter.sock");
});
