"""The longer Markdown texts of the OpenAPI document that belong to no single route or model.

The page at /docs renders only this subset of Markdown: paragraphs, ``##`` headings, flat lists and code spans.
"""

INTRODUCTION = """\
This API lets you send and receive payments between the banks of one cluster. A cluster is one installation of the
payment switch: the banks, and a gateway that coordinates their transactions and records each outcome. An operator
runs the cluster and registers its users. Requests and responses are JSON, sent over HTTPS.

## Authentication

A server normally authenticates with an API key, which it sends in the header `Authorization: Bearer KEY`. Each key
has scopes that limit what it can do, and the description of each operation states the scope that it needs.

Alternatively, log in with `POST /v1/sessions`, and send the session token in the same header. The login and all
requests in the session must present the same client certificate, issued by the cluster's certificate authority.

## Amounts, accounts and times

Amounts are strings of digits in the currency's minor unit, so that no JSON parser rounds them. For example,
`"25000"` in INR is ₹250.00. Accounts are written as `user@BANK`, such as `bob@HDFC`. Times are RFC 3339
timestamps, such as `2026-04-01T00:00:00Z`.

## Request bodies

The API rejects unknown fields, unknown query parameters and values of the wrong type. An optional field that is
`null`, `""` or `[]` is treated as omitted. There are two exceptions: an empty amount is an error, and an empty
string or array clears the field when you update a webhook endpoint.

## Idempotency

Every request that moves, reserves or asks for money needs an `Idempotency-Key` header. Store the request together
with its key before you send it. If you receive no response, or a 5xx response, the request may or may not have
taken effect. Repeat it with the same key until you learn the outcome. The money moves at most once for each key.

## Errors

Every error response is a problem document (RFC 9457). Its `code` field identifies the error, and its `retry` field
tells you whether and how to repeat the request. A declined transaction is also reported as an error, with status
402.

## Request IDs

Every response has a `Request-Id` header, such as `http_5f0c1e7a9b3d4c6e8a2f1b07`. Log it with any error, because
the operator can find the request by that ID. It is unrelated to the field `request_id`, which identifies a payment
request.

## Pagination

A list response contains its objects in `data`. If `has_more` is `true`, send `next_cursor` as the `cursor` query
parameter to get the next page."""

RECEIVER_TAG = "Webhook receiver"
"""The tag of the requests that the API sends. A generator would lose any route that shared this tag."""
TAGS = {
    "Sessions": (
        "Log in with a password and a client certificate, and manage your sessions. A program that uses an API key"
        " does not need a session."
    ),
    "Payments": (
        "Send money, charge a mandate, or pay a file of many payments. You can also list and retrieve your"
        " transactions of every kind."
    ),
    "Payment groups": (
        "A payment group consists of 2 to 100 payments from one account, which are called its legs. Either all"
        " legs are committed, or none is."
    ),
    "Refunds": "Return all or part of a payment that you have received to its payer.",
    "Authorizations": (
        "An authorization reserves money in the payer's account without moving it. The payee later captures the"
        " authorization to collect the money, or voids it to release the money."
    ),
    "Payment requests": (
        "A payment request is how a merchant asks a customer for money. The merchant creates the request and sends"
        " the customer to its link, where the customer logs in and approves it."
    ),
    "Checkout": (
        "View and approve a payment request as its payer. People normally do this in a browser by opening the"
        " payment link. These operations let a program or a test do the same."
    ),
    "Mandates": (
        "A mandate is a payer's permission for a merchant to charge an account repeatedly within agreed limits,"
        " for example for a subscription. The merchant asks for a mandate in a payment request, and charges it"
        " with `POST /v1/payments`."
    ),
    "Accounts": "Read the balances of your accounts, and download statements as JSON, CSV or ISO 20022 camt.053.",
    "Events": (
        "Your event feed is an ordered record of your transactions and of changes to your payment requests and"
        " mandates. You can read it page by page or follow it as a stream."
    ),
    "API keys": (
        "An API key lets a program call the API without your password or a client certificate. Each key is limited"
        " to the scopes that you choose, and can be revoked without affecting your other keys."
    ),
    "Webhooks": (
        "Webhooks deliver your events to your own server as signed POST requests, following the Standard Webhooks"
        " specification. Failed deliveries are retried for about three days."
    ),
    RECEIVER_TAG: "The requests that your webhook endpoint receives. Your own server implements these operations.",
}

ENUMS = {
    "PayeeKind": """\
The kind of owner that an account has.

- `person`: The owner is a customer who is not a merchant.
- `merchant`: The owner is a merchant that the operator has registered.
- `unlisted`: The gateway's registry does not list the account.""",
    "AccountStatus": """\
The status of an account.

- `active`: The account can send and receive money.
- `frozen`: The account can neither send nor receive money until it is unfrozen.
- `closed`: The account is permanently closed.""",
    "ApiKeyStatus": """\
The status of an API key. Every status except `active` is final.

- `active`: The key can be used.
- `revoked`: The key was revoked by its owner or by an operator.
- `expired`: The key has reached its expiry time.
- `invalidated`: The owner's password, role or status has changed since the key was created, or the owner has
  replaced the password with a passkey.""",
    "AuthorizationState": """\
The state of a committed authorization.

- `authorized`: The money is reserved, and the payee can capture or void it until `expires_at`.
- `captured`: The payee has collected all or part of the money, and any remainder was released.
- `voided`: The authorization was cancelled, and the money was released.
- `expired`: The authorization was not captured in time, and the money was released.""",
    "DeclineReason": """\
The reason why a transaction was declined.

- `insufficient_funds`: The available balance of the payer's account is too low.
- `payer_account_not_found`: The payer's account does not exist.
- `payee_account_not_found`: The payee's account does not exist.
- `currency_mismatch`: The currency of the transaction differs from the currency of one of the accounts.
- `bank_unavailable`: One of the banks did not respond in time.
- `balance_limit_exceeded`: The payee's bank would exceed its ceiling, which is the most that it may owe its
  customers, or a balance would exceed the largest possible amount.
- `aborted_by_bank`: A bank interrupted the transaction. The same request may succeed with a new idempotency key.
- `not_authorized`: A bank could not verify the user's consent to the transaction.
- `not_refundable`: The original transaction is not a committed payment or capture.
- `exceeds_refundable`: The refund is larger than the amount that is left to refund, or nothing is left.
- `not_an_authorization`: The transaction to capture or void is not a committed authorization.
- `authorization_expired`: The authorization has expired.
- `already_captured`: The authorization has already been captured.
- `already_voided`: The authorization has already been voided.
- `exceeds_authorized`: The capture is larger than the authorized amount.
- `user_limit_exceeded`: The amount exceeds the payer's limit for one payment or for the day.
- `bank_limit_exceeded`: The payer's bank would exceed its net debit cap, which limits what it may owe other banks.
- `account_frozen`: The payer's account is frozen.
- `account_closed`: The payer's account is closed.
- `payee_cannot_receive`: The payee's account is frozen or closed.
- `account_not_empty`: The account cannot be closed, because it has a balance or a payment in progress.
- `already_settled`: The debt between the two banks has already been settled.
- `account_exists`: The account to be opened already exists, with the same opening balance.
- `opening_balance_differs`: The account to be opened already exists, with a different opening balance.
- `request_already_paid`: The payment request has already been paid.
- `request_cancelled`: The payment request has been cancelled.
- `request_expired`: The payment request has expired.
- `mandate_charge_limit_exceeded`: The charge exceeds the mandate's limit for a single charge.
- `mandate_period_limit_exceeded`: The charge exceeds what is left of the mandate's allowance for this period.
- `mandate_revoked`: The mandate has been revoked, so all later charges will be declined too.
- `mandate_expired`: The mandate has reached its end date, so all later charges will be declined too.
- `payer_disabled`: The payer currently cannot log in to revoke the mandate, and therefore cannot be charged.
- `declined_by_bank`: The payer's bank keeps its own ledger, which rejected the debit for its own reasons.
- `managed_by_bank`: The bank keeps its own ledger, and handles deposits, withdrawals and status changes itself.
- `api_key_limit_exceeded`: The amount exceeds what is left of the API key's daily limit.
- `period_not_supported`: One of the banks must be upgraded before it can enforce the mandate's period.
- `float_cannot_pay_merchant`: The payer is a cashier, whose float cannot pay a merchant.
- `other_leg_declined`: The payment is a leg of a payment group, and another leg of that group was declined.
- `cash_payout_stopped`: The payee is a cashier, and the payer must ask the office before she can receive cash.""",
    "MandateStatus": """\
The status of a mandate.

- `active`: The merchant can charge the mandate within its limits.
- `revoked`: The payer, the merchant or an operator has permanently revoked the mandate.
- `expired`: The mandate has reached the end date in its terms.""",
    "PaymentRequestStatus": """\
The status of a payment request. Every status except `open` is final.

- `open`: The request is waiting for the payer's approval. A declined approval leaves it open.
- `paid`: The payer has approved the request. With manual capture, the approval only reserves the money. If the
  request has no amount, the approval only grants the mandate.
- `cancelled`: The request was cancelled before it was paid.
- `expired`: The request was not paid before its expiry time.""",
    "PaymentState": """\
The current state of the payment for a paid payment request.

- `authorized`: The money is reserved, and the merchant can capture it. No money has moved yet.
- `captured`: The merchant has received the money, and has refunded none of it.
- `partially_refunded`: The merchant has refunded part of the money received.
- `refunded`: The merchant has refunded all of the money received.
- `voided`: The reservation was cancelled, and no money moved.
- `expired`: The reservation was not captured in time, and no money moved.""",
    "Period": """\
How often a mandate's allowance is renewed. Each period begins at midnight in the mandate's time zone. If a month
is too short to contain the date on which an anchored period should begin, the period begins on its last day.

- `day`: Every day.
- `week`: Every Monday.
- `month`: On the first day of every month.
- `quarter`: On 1 January, 1 April, 1 July and 1 October.
- `year`: On 1 January.
- `anchored_week`: Every week, on the weekday on which the payer approved the mandate.
- `anchored_month`: Every month, on the date on which the payer approved the mandate.
- `anchored_quarter`: Every three months, on the date on which the payer approved the mandate.
- `anchored_year`: On each anniversary of the payer's approval.""",
    "TransactionKind": """\
The kind of a transaction. Some kinds are internal records that never appear in a customer's list of transactions.

- `payment`: Moves money from the payer to the payee. A charge under a mandate is also reported as a payment.
- `refund`: Returns all or part of a payment or capture to its payer.
- `authorization`: Reserves money in the payer's account without moving it.
- `capture`: Moves all or part of the reserved money to the payee, and releases the rest.
- `void`: Cancels an authorization and releases the reserved money.
- `expiry`: Releases the reserved money of an authorization that was not captured in time.
- `deposit`: Records money that an operator has paid into an account.
- `withdrawal`: Records money that an operator has taken out of an account.
- `settlement`: Clears a debt between two banks.
- `freeze`: Freezes an account.
- `unfreeze`: Makes a frozen account active again.
- `close`: Closes an account.
- `open`: Creates an account with its opening balance. This kind is internal.
- `mandate`: Grants a mandate without a first payment.
- `charge`: Charges a mandate. This kind is internal, and customers see a `payment` with a `mandate_id` instead.
- `termination`: Tells the banks that a mandate was revoked. This kind is internal.
- `request`: Records that a payment request was created.
- `cancellation`: Records that a payment request was cancelled.
- `request_expiry`: Records that a payment request expired.
- `revocation`: Records that a mandate was revoked.""",
}
"""The description of each enum that `nodes.http_api.schemas.open_enum` has registered, by the enum's name."""
