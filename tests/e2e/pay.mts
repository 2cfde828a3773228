// Pays twice with one idempotency key, using the types that `openapi-typescript openapi.json -o api.ts` generates.
// Set API_URL and API_KEY, and set NODE_EXTRA_CA_CERTS to the path of the cluster's CA certificate.
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

declare const process: { env: Record<string, string> };

const api = createClient<paths>({ baseUrl: process.env.API_URL, headers: { Authorization: `Bearer ${process.env.API_KEY}` } });
const header = { "Idempotency-Key": crypto.randomUUID() };

for (const attempt of [1, 2]) {
  const { data, error, response } = await api.POST("/v1/payments", {
    params: { header },
    body: { payer_account: "alice@ICICI", payee_account: "bob@HDFC", amount_minor: "100", currency: "INR" },
  });
  if (error) throw new Error(`${error.detail} (${response.headers.get("Request-Id")})`);
  console.log(attempt, data.outcome, response.headers.has("Idempotent-Replayed") ? "replayed" : "new");
}
