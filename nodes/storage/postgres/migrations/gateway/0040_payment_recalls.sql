-- See nodes/core/payment_recalls.py.
CREATE TABLE payment_recall (
    id text COLLATE "C" PRIMARY KEY,
    transaction_id text NOT NULL,
    payer text NOT NULL,
    payer_bank text NOT NULL,
    payee text NOT NULL,
    payee_bank text NOT NULL,
    paid_minor bigint NOT NULL,
    currency text NOT NULL,
    reason bigint NOT NULL,
    note text NOT NULL,
    requested_at_us bigint NOT NULL,
    request_key text NOT NULL,
    state bigint NOT NULL,
    answered_at_us bigint NOT NULL,
    answered_after bigint NOT NULL,
    accepted_minor bigint NOT NULL,
    needs_operator boolean NOT NULL,
    refusal text NOT NULL,
    operator text NOT NULL,
    operator_at_us bigint NOT NULL
);
CREATE INDEX payment_recall_by_time ON payment_recall (requested_at_us, id);
CREATE INDEX payment_recall_by_state ON payment_recall (state, requested_at_us);
CREATE INDEX payment_recall_by_payment ON payment_recall (transaction_id);
