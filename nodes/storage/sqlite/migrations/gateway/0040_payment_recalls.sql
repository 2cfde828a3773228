-- See nodes/core/payment_recalls.py.
CREATE TABLE payment_recall (
    id TEXT NOT NULL PRIMARY KEY,
    transaction_id TEXT NOT NULL,
    payer TEXT NOT NULL,
    payer_bank TEXT NOT NULL,
    payee TEXT NOT NULL,
    payee_bank TEXT NOT NULL,
    paid_minor INTEGER NOT NULL,
    currency TEXT NOT NULL,
    reason INTEGER NOT NULL,
    note TEXT NOT NULL,
    requested_at_us INTEGER NOT NULL,
    request_key TEXT NOT NULL,
    state INTEGER NOT NULL,
    answered_at_us INTEGER NOT NULL,
    answered_after INTEGER NOT NULL,
    accepted_minor INTEGER NOT NULL,
    needs_operator INTEGER NOT NULL,
    refusal TEXT NOT NULL,
    operator TEXT NOT NULL,
    operator_at_us INTEGER NOT NULL
) STRICT;
CREATE INDEX payment_recall_by_time ON payment_recall (requested_at_us, id);
CREATE INDEX payment_recall_by_state ON payment_recall (state, requested_at_us);
CREATE INDEX payment_recall_by_payment ON payment_recall (transaction_id);
