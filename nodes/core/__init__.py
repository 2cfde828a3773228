"""The rules of the whole switch, implemented without any I/O.

The modules at the top level contain the payment protocol, which is two-phase commit with presumed abort, and the
kinds of transaction that it carries. The packages contain the other rules: `users`, `funding`, `own_ledger`,
`replication`, `history` and `closed_loop`. The protocol imports none of them.

A payment changes accounts at up to two banks, and must take effect at both or at neither. In phase one, the
gateway (the *coordinator*) sends a *prepare* to each bank (a *participant*). The bank checks the payment, sets the
money aside in a *hold*, and votes yes, or else it votes no. In phase two, the gateway records its *decision* and
sends it to the banks, which post or release their holds. *Presumed abort* means that the gateway writes nothing
before it decides: if it crashes first, the missing record counts as an abort.

The glossary in docs/reference/glossary.md defines the terms. The main modules are best read in this order:

    kinds             the kinds of transaction, and how the rules treat each kind
    models            the messages and records that the gateway and the banks exchange
    coordinator       the gateway's side of the protocol: idempotency, vote counting, timeouts and decisions
    idempotency       what counts as a retry of a request
    participant       a bank's side of the protocol: voting on prepares and applying decisions
    ledger            a bank's accounts, holds and double-entry journal
    groups            several payments from one account, of which all commit or none does
    follow_ons        refunds, and the capture, void and expiry of an authorization
    payment_requests  a merchant's request for money, and its approval, cancellation and expiry
    mandates          a payer's permission for a merchant to make charges, with its limits and revocation
    payment_recalls   a bank's request that another bank return a payment, and its answer
    clocks            the detection of wrong clocks, and the time that a process may rely on
    totals            running totals of the decision log
    limits            users' spending limits and banks' net debit caps
    consent           the evidence that the initiator ordered a transaction
    validation        checks on client requests and on messages between nodes
    heuristic         an operator's manual decision on an attempt that is stuck in doubt
    settlement        settlement windows, and net positions between banks
    listed_accounts   the banks at which a user name is valid
    short_references  the six digits on a receipt

Nothing in this package reads a clock, generates random numbers, or opens a socket or a file. The coordinator and
the participant both process events in *batches*. The code that drives them (`nodes.gateway.batch` and
`nodes.bank.batch`) has five duties, and the protocol is correct only if it fulfils all of them:

1. **Load first.** Pass in the stored record for each idempotency key and each reference in the batch, and the
   follow-ons of each reference. The rules see the database only through their arguments.
2. **Commit before sending.** Make the records of a batch durable in one database transaction (group commit)
   before sending any reply, vote or decision. Only prepares may be sent earlier, because they depend on
   nothing but the epoch, which is already durable. While the commit is in progress, the in-memory state of the
   rules is ahead of the database, so no query may read that state.
3. **Stop on failure.** If the commit fails, exit without sending anything. On the next start, the node recovers
   its state from the database.
4. **Process one batch at a time**, in one thread.
5. **Increment the epoch** durably each time the gateway starts, before it serves any request.

Sources: Gray, Notes on Data Base Operating Systems (1978); Mohan and Lindsay, Efficient Commit
Protocols for the Tree of Processes (1983), for presumed abort; Gray and Lamport, Consensus on
Transaction Commit (2006), for the names; O'Neil, The Escrow Transactional Method (1986), for holds
instead of locks; etcd/raft doc.go, for the duties.
"""
