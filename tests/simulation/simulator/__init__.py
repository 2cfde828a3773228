r"""A deterministic simulator: the real protocol code and stores, on millions of bad days.

WHAT RUNS. One process simulates a whole cluster with its clients: the gateway, three banks, three users' shells
with an outbox each, and callers without an outbox, who repeat requests with the same or a changed body. A *disk*
is an in-memory SQLite database that outlives the process using it. Everything else is a bag of messages in
transit, and a random generator that picks what happens next. One run is a *schedule*: first a bad day full of
faults, then a calm in which everything must finish.

WHAT GOES WRONG. Each schedule picks a theme, nodes or shells or both, and its own rate for each of these faults:

- a process dies, within a transaction or between two messages that it sends; a node is paused past every timeout
- messages are lost, duplicated, reordered, or arrive again much later; streams break; a bank is cut off; days pass
- shells are killed in the middle of a call; users cancel, reuse an id, and lose the right to pay
- the gateway asks a bank for a payment that nobody ordered
- a limit in the real code is tiny (`World._vary`)

In one schedule out of four, streams deliver in order, as TCP does. These schedules also take consistent cuts.

WHAT IS CHECKED. Invariants I1 to I14, listed in invariants.py. Each turn of a node is checked before its messages
go out, and the disks after each phase. At the end nobody may still be waiting, and no money may be held.

HOW TO REPRODUCE A FAILURE. A schedule depends on its seed only: the same seed gives exactly the same events.

    .venv/bin/python -m tests.simulation.simulator --schedules 10000 --jobs 2    search for violations
    .venv/bin/python -m tests.simulation.simulator --seed 37 --log               print every event of one schedule

HOW GOOD IT IS. It must catch every deliberate bug (mutant), and reach every row of the protocol's state tables.

    .venv/bin/python -m tests.simulation.simulator.mutants                       show how each mutant is caught
    .venv/bin/python -m tests.simulation.simulator.mutants presumes commit       show one mutant at work
    .venv/bin/python -m tests.simulation.simulator --schedules 3000 --rows       count how often each row is
reached

WHERE TO READ ON. nodes/core/__init__.py explains the protocol, with the tables at the top of
nodes/core/coordinator.py and nodes/core/participant.py. Then read, in this order:

    schedule.py             one schedule, from its seed to its result
    bad_day.py, calm.py     its two phases
    routine.py, node_trouble.py, shell_trouble.py    the events of a bad day, with a table at the top of each
    world.py                everything that exists in a schedule, and how processes die and start
    network.py              the nodes and users, their messages, and the bag of messages in transit
    disk.py                 a database whose process can die at any statement
    gateway.py, bank.py     the simulated nodes: receive, take a turn, send
    shell.py, callers.py    the clients; while a shell waits for a response, the schedule goes on
    invariants.py           the list of invariants, and those that are checked on the disks, read by records.py
    witness.py              observes each turn and each message, and keeps the evidence
    gateway_checks.py, bank_checks.py    what a node may do and send in a turn, and what it must not omit
    cuts.py                 what a consistent cut must contain: all that was decided before it, and nothing later
    stores.py               what the real stores return at the end, and that old copies of disks are noticed
    coverage.py             the rows of the state tables
    bugs.py, mutants.py     the deliberate bugs, one a line, and the code that applies them
    test_lost_disks.py      `cluster recover` after a bad day that cost a node its disk

WHAT IS NOT REAL. The protocol rules, turns, stores, hash chains, cut markers, outbox and delivery are the
product's own code, so their bugs show up here. The rest is replaced by a stand-in. Bugs in the originals are left
to other tests (tests/unit/gateway, tests/unit/bank, tests/integration/nodes):

    messages                            network.py has no protobuf, streams or TLS; `BankLine` replaces
                                        `BankConnection`
    who may pay                         `Gateway.pay` records the login that `PaymentService` would find
    the state of a payment              `Gateway._find` replaces `PaymentService.GetPayment`
    whether the payer ordered it        `bank._is_rightful` replaces `nodes.bank.codec`; the rule is real
    what a bank reports of its books    `bank.compare` replaces `BankService.CompareHeads`
    when a bank inquires                `Bank.ask` replaces `nodes.bank.gateway_client`, which begins with old
holds

HOW TO READ THE LOG. A line of ``--log`` has the schedule's time in ms, the event, and whom it concerns. #01 is a
payment's id:

    want, again, save PAYMENT   a caller requests a payment, or repeats it; a user saves one in the outbox
    deliver FROM TO WHAT ...    a message arrives; WHAT is the method of the receiver that handles it
    turn NODE COUNT             NODE takes a turn over the COUNT messages that have arrived
    time                        time passes, and the gateway takes a turn
    ask BANK                    BANK asks the gateway about its holds in doubt
    in danger NAME NUMBER       NAME will die at this statement of its next transaction, if that is long enough
    dies NAME WHERE; dead NAME  it dies between two messages; it is dead, and only its disk is left
    start, break                a node starts; a bank's stream breaks
    cut off or heal BANK        BANK's messages are held up in both directions, or flow again
    pause or resume NODE        NODE stops as by SIGSTOP, or goes on
    kill, break call USER       a shell is killed; the call that it waits for fails
    cancel, take id PAYMENT     a user cancels a payment in the outbox; another program uses its id
    suspend or readmit USER     USER loses the right to pay, or gets it back
    story: NAME                 the next events belong together (bad_day.py); NAME is that of their method
    want a cut, cut             somebody requests a consistent cut; its outcome
    calm                        the bad day is over: from here on everything must finish

HOW TO EXTEND IT. A new invariant is a function in invariants.py, listed in `SAFETY` or `AFTER_CALM` there, or a
check of turns if the disks alone cannot show a violation. Add a mutant that only it catches. A new fault is a line
in one of the tables of events. It changes what every seed does: `make mutants OPTIONS=--in-order` then shows how
soon each bug is found, and prints the new `mutants._RARE`. When a rule of the protocol changes, update its row in
coverage.py and its mutants.
"""
