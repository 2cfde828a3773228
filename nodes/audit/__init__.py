"""The audit: reconciles the gateway's decisions, every bank's ledger, and the outcomes that clients received.

`checks.audit` is the entry point. It takes the records of one instant in the shape of `nodes.core.records`, from
either of two readers: `nodes.storage.interface.Database` for stopped nodes, and `remote` for a consistent
snapshot of running ones, which `service` serves. It trusts no record. Each finding names one of these checks:

    file          the database is intact below its records: indexes, constraints, counters (stopped nodes only)
    chain         no record was changed, removed or inserted after it was written
    checkpoint    no hash chain was truncated or rewritten: each matches the other nodes' checkpoints of it
    double entry  each account is what its journal entries give, and all balances sum to zero
    holds         every hold belongs to an attempt that can still end
    atomicity     a committed transaction is posted or held at each of its banks, and any other transaction at none
    exactly once  no transaction is decided twice, or posted twice at one bank
    follow-up     refunds, captures and charges keep their limits, deadlines and accounts; nothing ends twice
    reservation   each account's reserved money is the sum of its open authorizations at the gateway
    window        a closed window is the sum of its decisions and never changes; each debt is settled exactly
    money         customers' balances plus the money in transit equal the money paid in, net of withdrawals
    receipt       every outcome that a client received matches the decision

The audit computes money with its own arithmetic, and imports none of the rules that it checks. Otherwise a bug in
a rule would make the audit accept the records that the same bug has written (docs/decisions/0025).

A full audit reads every record. An incremental audit continues from the `checkpoint` of a clean audit, and reads
only the newer records and the older ones that those refer to. It therefore cannot notice that an older record has
been altered since. In both, memory depends on the number of accounts: whatever must be remembered about each
transaction goes into a temporary file.

A transaction in flight is not a finding, because a bank that has not received the decision still has the hold. A
contradiction that a bank once reported is only a warning. If it is real, the ledgers show it as a finding;
otherwise one faulty bank could make every later audit fail.
"""
