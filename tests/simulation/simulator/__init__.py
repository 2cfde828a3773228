"""A deterministic simulator that runs the real protocol code and stores under random faults.

WHAT RUNS. One process simulates a cluster and its clients: the gateway, three banks, three users' shells with an
outbox each, and callers without an outbox, who retry with the same or with changed fields. A *disk* is an
in-memory SQLite database that outlives its process. Seeded random streams pick the events and the faults. One
run is a *schedule*: a safety phase full of faults, then a liveness phase in which everything must finish.

One schedule in three is *plain*: it has only payments. The others are *mixed*: they add refunds, authorizations
with their captures, voids and expiries, deposits, withdrawals, freezes, closures, limits, caps and settlements.
In some of those, one of the accounts does not exist until an OPEN commits. One mixed schedule in five is
mostly about *checkout*: payment requests, whose approvals race each other, a cancellation and the deadline, and
mandates, whose charges race each other, a revocation, and the end of a period or of the mandate. These
schedules also have payments by API keys.

WHAT FAILS. Each schedule picks its own rate for each of these faults:

- a process crashes, within a transaction or between two sends; a node is paused past every timeout
- a store suspends before or after a call; the schedule goes on meanwhile, and the node may crash
- messages are lost, duplicated, reordered or replayed; streams break; a bank is partitioned; days pass
- shells are killed during a call; users cancel payments, reuse ids and are suspended
- the gateway sends a prepare that nobody authorized, or a follow-on that breaks a rule
- limits and caps change at any time; the clock reaches midnight, or any deadline; a mandate's payer is disabled
- in one schedule of 17, the clock of one node at a time jumps, and that node may restart with the wrong clock
- a limit in the real code is tiny (`World.vary`)

Half of the schedules run the *real streams*, from the gateway's `BankConnection` to the bank's `Transact`, over a
network that delivers in order, as TCP does. Those schedules also take snapshots. The other half have no streams:
each batch is a *bare* message that may be lost, repeated or overtaken, which shows that the safety of money does
not depend on the streams.

In one out of four, each node has two replicas over a shared database, with these faults as well:

- a follower takes the lease at any time; the deposed leader wakes later, within its step or its start-up, reads
  its successor's rows, and still receives messages
- a write is lost, arrives late, or is visible without being acknowledged; that includes taking the lease
- a failover takes back unacknowledged writes, and the old primary may keep answering reads

From seed 9,000,000 on, one or more banks have their *own ledger*, with these faults as well:

- calls are slow, overtake each other, are lost, lose their answer, or take effect after their timeout
- the ledger crashes within a call; one of its three calls keeps failing; its connector breaks the contract
- other business moves cash, and freezes or closes accounts, also between a vote and its decision
- the ledger is restored from a backup; the node loses its outbox; an operator reconciles at any time
- after the schedule, the node starts from an old copy of its disk

From seed 10,000,000 on, one bank *recovers* over real streams. It has its own ledger in one schedule of seven.

- its database is lost, or is replaced by a backup or a former database, at any stage of a payment
- it rebuilds from any copy while the others pay; the rebuild is killed; the gateway restarts or fails over
- an operator readmits it too early, or with wrong totals; a second process registers with a former database
- one or two banks claim that the gateway has lost records; a snapshot stops waiting for a slow bank

From seed 20,000,000 on, these ranges of seeds repeat, and every bank has a *ceiling*.

From seed 40,000,000 on, all those ranges repeat, and callers also send *payment groups* of two to four legs. They
retry them with the same or with other legs, and try to pay a leg, or to use a group's key, for a single payment.

WHAT IS CHECKED. Invariants I1 to I14 and I17 to I38, listed in invariants.py. Each batch of a node is checked
before its messages are sent, each reader against the disk, and the disks after each phase. At the end no client
may be waiting, no money may be held, no request may be open, and the banks must know of every revocation.

HOW TO RUN IT. The same seed gives exactly the same events. The simulator must catch every mutant (a deliberate
bug), and reach every row of the protocol's state tables, every kind of commit and every reason for a decline.

    python -m tests.simulation.simulator --schedules 10000 --jobs 2    search for violations
    python -m tests.simulation.simulator --seed 9000000 --schedules 9  the same with own ledgers
    python -m tests.simulation.simulator --seed 10000000 --schedules 9 the same with a bank's recovery
    python -m tests.simulation.simulator --seed 37 --log               print every event of one schedule
    python -m tests.simulation.simulator --schedules 3000 --rows       count how often each row is reached
    python -m tests.simulation.simulator.mutation                      show how each mutant is caught
    python -m tests.simulation.simulator.mutation presumes commit      show the schedule that catches one

WHERE TO READ. nodes/core/__init__.py explains the protocol. Then, in this order:

    schedule.py                         one schedule and its two phases
    randomness.py                       a random stream for each source of faults
    events.py                           the ordinary events
    node_faults.py, shell_faults.py     the faults, with a table of weights at the top of each
    replica_faults.py                   the same for schedules with replicas
    stream_faults.py                    the same for schedules with real streams
    kinds.py, checkout.py               the events of mixed schedules, and of those with checkout
    groups.py, group_checks.py          the events of schedules with payment groups, and their rules
    own_ledger_faults.py                the same for schedules with own ledgers, and their end
    institution.py, own_ledger_bank.py  such a ledger with its calls; its node, and a reconciliation
    recovery_faults.py                  the events of schedules in which a bank recovers, and their end
    bank_host.py, claims.py             that bank's databases, rebuild and readmission; the false claims
    world.py, network.py, disk.py       the state of a schedule: processes, messages in transit, disks
    process.py                          a node's queue, its step in progress, and the store that suspends
    replicas.py, database.py            the competition for a lease, and the shared database with its failovers
    gateway.py, bank.py                 the simulated nodes: receive, process a batch, send
    streams.py, loop.py                 the connections between them, and the event loop of the real streams
    shell.py, callers.py                the clients; the schedule continues while a shell waits
    invariants.py, oracle.py            the invariants, and the independent readers of the disks
    observer.py                         watches each batch and message, and keeps the evidence
    gateway_checks.py, bank_checks.py   what a node may do in a batch, and what it must not omit
    rules.py, rule_checks.py            the rules of each kind stated again, and each batch checked against them
    checkout_rules.py                   the rules of payment requests and mandates stated again
    stream_checks.py                    what the gateway's engine must send, and what it must withhold
    clocks.py                           the nodes' clocks, and what the gateway may start while one is wrong
    snapshot_checks.py                  what a consistent snapshot must contain
    told_checks.py                      what a deposed leader or a follower may still say
    own_ledger_checks.py                each transfer, call and vote of a bank with its own ledger
    store_checks.py                     the stores' query results, and the detection of stale copies
    coverage.py                         the rows of the state tables
    mutants.py, mutation.py             the deliberate bugs, and the search for a schedule that catches each
    scripts/                            scenarios without chance: regressions, and what schedules seldom reach
    test_lost_disks.py                  `cluster recover` after a node has lost its disk

WHAT IS NOT REAL. The rules, batches, stores, hash chains, snapshot barrier, outbox and outbox sender are the
product's own code. So are each step of the gateway's engine, and both ends of the real streams with their codecs.
The rest has a stand-in, and is tested in tests/unit and tests/integration:

    the engines' queues         process.py; `Gateway._transmit` delivers the answers to clients
    gRPC and TLS                network.py and `TransactCall`; a stream never overtakes the one that it replaces
    dialing, stream timeouts    the schedule opens and breaks streams, and does not wait for the handshake
    authentication              `Gateway.pay` builds the consent that the payment service would
    payment lookup              `Gateway._find` replaces GetPayment
    requests of other kinds     kinds.py and checkout.py build them with `nodes.core`; validation does not run
    the checkout service        `Gateway.pay` adds deadlines and periods; there are no links and no registry
    expiry and settlement       `Gateway.expire` and `Gateway.settle` replace their loops; the rules are real
    token verification          `bank._has_consent` replaces `nodes.bank.consent`; the rule is real
    taking a snapshot           `Gateway.start_snapshot` replaces `SnapshotManager`; the barrier is real
    a bank's handshake          `Gateway.start_handshake` and `bank.compare` replace CompareHeads
    a bank's recovery           `BankHost` replaces the files of `--recover`, RegisterBank and ReadmitBank; the
                                history, the roll-forward and the rule are real; a refused bank runs no batch
    when a bank inquires        `Bank.ask` replaces `nodes.bank.gateway_client`
    a connector, its threads    institution.py replaces `nodes.bank.connector`
    PostgreSQL and its store    database.py, over the SQLite store; the lease's timer is real
    the election, forwarding    replicas.py; a forwarded call is a message that is delayed or lost

No bank lies on its stream, and no operator resolves an attempt except in test_lost_disks.py. The guards against
a malformed response are therefore tested only in tests/unit and tests/integration.

HOW TO READ THE LOG. Each line of ``--log`` has the time in ms, the event and its subject. #01 is a payment id.

    request, retry, save PAYMENT   a caller sends or retries a payment; a user saves one in the outbox
    deliver FROM TO KIND ...       a message arrives; KIND is the receiver's method that handles it
    batch NODE COUNT               NODE continues its step, if any, and processes its COUNT queued events
    wait NODE WHERE                the store of NODE suspends, before or after a call
    time                           time passes, and the gateway processes a batch
    ask BANK                       BANK inquires about its in-doubt transactions
    arm crash NAME NUMBER          NAME will crash at this statement of its next transaction, if it has as many
    crash NAME WHERE; down NAME    it crashes while it waits or sends; it is down, and only its disk is left
    start, break                   a node starts; a bank's stream breaks
    flush                          the gateway flushes its streams, as for a query of the banks
    partition or heal BANK         BANK's messages are blocked in both directions, or flow again
    pause or resume NODE           NODE stops as by SIGSTOP, or continues
    kill, break call USER          a shell is killed; its current call fails
    cancel, reuse id PAYMENT       a user cancels a payment in the outbox; another program uses its id
    suspend or readmit USER        USER loses the right to pay, or regains it
    forge PAYMENT TOKEN            a faulty gateway sends a prepare without its own checks
    disable or enable USER         USER can no longer be charged, or can be again
    limits USERS CAPS              the limits change; `reload limits` applies them
    expire, close window, settle   the gateway orders what is due, closes a window, or settles the oldest
    scenario: NAME                 the next events belong together; NAME is that of their method
    request snapshot, snapshot     a snapshot is requested; its outcome
    take, renew, resign REPLICA    a replica takes the lease, renews it, or gives it up
    wake NODE; down deposed NODE   a leader that has lost the lease continues; it notices, and its term ends
    write NODE HOW; late write     a write to a shared database fails; a late one arrives
    failover NODE WHAT STALE       the standby is promoted; STALE is whether the old primary stays up
    call, answer, fail BANK ...    BANK calls its own ledger; the call ends with a result, or with an error
    transfer BANK ...              that ledger applies or refuses a transfer for the first time
    reconcile BANK CORRECT         an operator begins to reconcile, and CORRECT is whether to correct
    set clock NODE US              the clock of NODE jumps; `correct clock` ends that, `compare clocks` shows it
    faults stop                    the liveness phase begins

HOW TO EXTEND IT. A new invariant is a function in invariants.py, listed in `SAFETY` or `LIVENESS`, or a check of
batches if the disks cannot show a violation. Add a mutant that only it catches. A new fault is a line in one of
the tables of events. A new source of faults draws from a stream of its own in `World.rngs`. If the mutants'
tests become slow, run `make mutants OPTIONS=--update-hints`. A bug that a schedule has found becomes a script.
When a rule of the protocol changes, update its row in coverage.py and its mutants.
"""
