-- A change of an account's status (kinds 10 to 12) commits the amount 0.
ALTER TABLE decision
    ADD COLUMN initiator text COLLATE "C" NOT NULL DEFAULT '',
    ADD COLUMN expires_at_us bigint NOT NULL DEFAULT 0,
    ADD COLUMN released_minor bigint NOT NULL DEFAULT 0,
    ADD COLUMN is_remainder boolean NOT NULL DEFAULT false,
    ADD COLUMN duration_s bigint NOT NULL DEFAULT 0,
    ADD COLUMN actor text NOT NULL DEFAULT '',
    DROP CONSTRAINT decision_payment_id_payer_key,
    DROP CONSTRAINT decision_check,
    ADD CONSTRAINT valid_outcome CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12));
CREATE UNIQUE INDEX decision_by_payment ON decision (payment_id, coalesce(nullif(initiator, ''), payer));
CREATE INDEX decision_by_initiator ON decision (initiator, sequence) WHERE initiator <> '';
-- The predicate avoids outcome = 2. A query that said so could be planned as a walk of decision_by_payee.
CREATE INDEX decision_by_reference ON decision (reference_id, reference_payer, sequence)
WHERE reference_id IS NOT NULL AND outcome <> 3;

-- The committed authorizations that no committed decision has ended, each with the sequence of its decision.
CREATE TABLE open_authorization (
    payment_id bytea NOT NULL,
    payer text COLLATE "C" NOT NULL,
    sequence bigint NOT NULL,
    expires_at_us bigint NOT NULL,
    payer_bank text NOT NULL,
    payee_bank text NOT NULL,
    PRIMARY KEY (payment_id, payer)
) WITH (vacuum_truncate = false);
CREATE INDEX open_authorization_by_deadline ON open_authorization (expires_at_us, sequence);

-- Each settlement window as JSON, when it closes and again when it is settled, with the number of its chain entry.
CREATE TABLE settlement_window (
    entry bigint NOT NULL,
    number bigint NOT NULL,
    record text NOT NULL,
    PRIMARY KEY (entry, number)
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON settlement_window
EXECUTE FUNCTION refuse_change();

-- The running totals as JSON, with its CRC-32. They derive from the decisions, so losing them costs only time.
CREATE TABLE totals (sums text NOT NULL, checksum bigint NOT NULL)
WITH (vacuum_truncate = false, toast.vacuum_truncate = false);
INSERT INTO totals VALUES ('', 0);
