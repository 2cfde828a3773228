"""The rules of the payment protocol: two-phase commit with presumed abort, in Python that does no I/O.

The glossary in docs/explanation/architecture.md defines the terms. In reading order:

    kinds           the kinds of transaction, and the table of their traits
    models          the messages and records that the gateway and the banks exchange
    coordinator     the gateway's side: idempotency, vote counting, timeouts, decisions
    participant     a bank's side: votes on prepares and applies decisions
    ledger          a bank's accounts, holds and double-entry journal
    own_ledger      the side of a bank whose money is in the institution's own ledger
    transfers       what each kind of transaction does in such a ledger
    outbox          the transfers that such a bank has ordered, and how it follows the ledger
    followups       refunds, and the capture, void and expiry of an authorization
    payment_requests
                    a merchant's request for money, and its approval, cancellation and expiry
    mandates        a payer's permission for charges, its allowances, and its revocation
    clocks          which time a process may act on, and whose clock is wrong
    totals          running totals of the decision log
    limits          users' limits and banks' net debit caps
    consent         the evidence that the initiator ordered a transaction
    validation      checks on client requests and on messages between nodes
    heuristic       operator decisions on attempts that are stuck in doubt
    hash_chain      tamper evidence for each node's records
    settlement      settlement windows, and net positions between banks
    registry        users and admitted banks, and how users.json is merged into them
    merchants       which names and origins a merchant may have
    read_schedule   which read runs next, and how much time reads may take from payments
    records         a node's records as audit and recovery read them

Nothing here reads a clock, draws random numbers, or opens a socket or a file. Both sides process
events in *batches*. The driver of the rules (`nodes.gateway.batch`, `nodes.bank.batch`) has five duties,
and the protocol is correct only if it keeps all of them:

1. **Load first.** Pass in the stored record for each key and reference in the batch, and the follow-ups
   of each reference: the rules see the database only through their arguments.
2. **Commit before sending.** Make the records of a batch durable in one database transaction (group
   commit) before any reply, vote or decision leaves. Only prepares may leave earlier: they depend on
   nothing but the epoch, which is already durable. While the commit is in progress the rules' state is ahead of
   the database, so no query may read it.
3. **Stop on failure.** If the commit fails, exit without sending anything. The next start recovers
   from the database.
4. **Process one batch at a time**, in one thread.
5. **Increment the epoch** durably each time the gateway starts, before it serves.

Sources: Gray, Notes on Data Base Operating Systems (1978); Mohan and Lindsay, Efficient Commit
Protocols for the Tree of Processes (1983), for presumed abort; Gray and Lamport, Consensus on
Transaction Commit (2006), for the names; O'Neil, The Escrow Transactional Method (1986), for holds
instead of locks; etcd/raft doc.go, for the duties.
"""
