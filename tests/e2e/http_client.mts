// Type-checked against the output of openapi-typescript, and never run. Each request has only what is required.
import createClient from "openapi-fetch";
import type { components, paths, webhooks } from "./api.js";

const api = createClient<paths>();
const header = { "Idempotency-Key": "order-1042" };
const order: components["schemas"]["PaymentOrder"] = { payer_account: "alice@ICICI", payee_account: "bob@HDFC", amount_minor: "100", currency: "INR" };

await api.POST("/v1/sessions", { body: { user: "alice", password: "alice123" } });
// @ts-expect-error: the password is required
await api.POST("/v1/sessions", { body: { user: "alice" } });
await api.POST("/v1/authorizations", { params: { header }, body: order });
await api.POST("/v1/refunds", { params: { header }, body: { original_id: "order-1041" } });
await api.POST("/v1/webhook_endpoints", { body: { url: "https://shop.example" } });
await api.PATCH("/v1/webhook_endpoints/{endpoint_id}", { params: { path: { endpoint_id: "we_1" } }, body: { enabled: true } });
await api.GET("/v1/payments");
await api.POST("/v1/payment_requests", { params: { header }, body: { payee_account: "shop@HDFC", amount_minor: "100", currency: "INR" } });
await api.POST("/v1/payments", { params: { header }, body: { mandate: "ID", amount_minor: "100" } });

const paid = await api.POST("/v1/payments", { params: { header }, body: order });
console.log(paid.data?.id.length, paid.error && "payment" in paid.error && paid.error.payment.reason);
const { error } = await api.POST("/v1/payment_files", { body: "<Document/>" });
console.log(error && "mistakes" in error && error.mistakes?.[0].line);

export function receive(event: webhooks["event"]["post"]["requestBody"]["content"]["application/json"]): string {
  return event.data.amount_minor;
}

await api.POST("/v1/payment_requests", { params: { header }, body: { amount_minor: "100", return_url: null } });
// @ts-expect-error: an amount cannot be null
await api.POST("/v1/refunds", { params: { header }, body: { request_id: "order-1", amount_minor: null } });

export function narrow(event: components["schemas"]["WebhookEvent"]): string | null {
  // @ts-expect-error: only some events have a payment request
  event.data.payment_state;
  if (event.type === "payment_request.paid") return event.data.payment_state;
  if (event.type === "mandate.revoked") return event.data.revoked_by;
  return event.type === "refund.declined" || event.type === "mandate.declined" ? event.data.reason : null;
}

const known: components["schemas"]["DeclineReason"] = "insufficient_funds";
// @ts-expect-error: the enum has only the known values
const misspelled: components["schemas"]["DeclineReason"] = "insufficent_funds";
export const reasons: components["schemas"]["Payment"]["reason"][] = [known, misspelled, "of_a_later_release", null];
