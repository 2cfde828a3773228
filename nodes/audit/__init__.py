"""The audit, which reconciles the gateway's decisions, every bank's ledger, and the outcomes reported to clients.

`checks.audit` is the entry point. It accepts the records of all nodes as of one instant, in the form defined by
`nodes.core.history.records`. For stopped nodes, the records come from `nodes.storage.interface.Database`. For
running nodes, `remote` reads them from a consistent snapshot, which each node serves through `service`.

The audit does not trust any record. Each finding is labelled with the check that produced it:

    file          The database's indexes, constraints and counters are intact (checked on stopped nodes only),
                  and the gateway's stored sums, from which statements are computed, match its decisions.
    chain         No record was changed, removed or inserted after it was written.
    checkpoint    No hash chain was truncated or rewritten: each chain matches the other nodes' checkpoints of it.
    double entry  Each account's balance matches its journal entries, and all balances sum to zero.
    holds         Every hold belongs to an attempt that can still be committed or aborted.
    atomicity     A committed transaction is posted or held at each of its banks, and no other is posted anywhere.
                  Either all legs of a payment group are committed, or none is.
    exactly once  No transaction is decided twice, or posted twice at one bank.
    follow-up     Refunds, captures and charges respect their limits, deadlines and accounts, and no
                  authorization, payment request or debt is completed twice.
    reservation   The money reserved in each account equals the sum of its open authorizations at the gateway.
    window        A closed settlement window equals the sum of its decisions and never changes, and each debt is
                  settled for exactly the amount owed.
    money         Customers' balances plus the money in transit equal the money paid in, net of withdrawals.
    receipt       Every outcome that was reported to a client matches the gateway's decision.
    registry      The registry lists every customer's account. This check does not stop a backup or a recovery.

The audit calculates amounts with its own arithmetic, and does not import any of the rules that it checks.
Otherwise, a bug in a rule would make the audit accept the incorrect records that the same bug had written.

A full audit reads every record. An incremental audit continues from the `checkpoint` of an audit that passed, and
reads only the newer records and the older records that they refer to. It therefore cannot detect that an older
record has been altered since the checkpoint. In both kinds of audit, memory use depends only on the number of
accounts, because the data about individual transactions is kept in a temporary file.

The ledger of an absent or retired bank is not read. Its transactions are still checked at the gateway and at the
other banks, whose clearing accounts stand in for that ledger in the money check.

A transaction that is still in flight does not cause a finding, because a bank that has not received the decision
still has the hold. A contradiction that a bank reported in the past causes only a warning, so that one faulty bank
cannot make every later audit fail. If the contradiction is real, the ledgers also produce a finding.
"""
