"""A model checker: explores every state of a small cluster with two banks and two payments, by the real rules.

The simulator samples schedules. This checks every state of a small case breadth first, so it finds a violation
with the shortest trace.

    stores.py       the stores as immutable values; a property test compares them with the real ones
    nodes.py        the gateway and a bank as functions of a state and an event, using the real `process_batch`
    space.py        global states: the nodes' states and every message ever sent
    invariants.py   what must hold in each state
    search.py       breadth-first search, with a liveness check from every hundredth state

Messages are lost, duplicated, delayed and reordered. The gateway and banks crash and restart, streams open and
break, banks inquire, deadlines pass. Batches of several messages, and retries with changed fields, are left to
the simulator.

There are finitely many states and messages. The space is large because each message ever sent may have arrived or
not: every stream that a bank opens, and every inquiry, doubles it. So these are limited, and so are the gateway's
starts (`space.Bounds`). Loss, duplication and reordering are not. A search that visits all states within its
limits reports that it has exhausted them:

    python -m tests.simulation.model --payments 1 --epochs 2 --streams 2 --inquiries 1      588 thousand states
    python -m tests.simulation.model --payments 2 --epochs 1 --streams 2 --inquiries 0      a million
    python -m tests.simulation.model --payments 1 --epochs 3 --streams 2 --inquiries 0      1.6 million
    python -m tests.simulation.model --payments 1 --epochs 2 --streams 3 --inquiries 2      9.4 million
    python -m tests.simulation.model --payments 2 --epochs 2 --streams 1 --inquiries 0      18.3 million

With ``--group AMOUNT``, the two payments are the legs of a payment group. The payer can afford two legs of 50, but
not two of 60.
"""
