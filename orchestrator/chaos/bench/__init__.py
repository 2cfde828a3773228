"""`cluster bench`: measures payments a second, their latency and their cost, then audits all records.

How a load is measured:

1. `target` starts a cluster for the load, with the same programs, durability and TLS as any other, in a
   folder that is removed afterwards.
2. `generator_process` starts the load generator (`generator`), a process with real callers, each
   logged in, on real connections.
3. After a warm-up `meter` reads the counters of every process, and again at the end. The difference is the
   measurement: the payments acknowledged as committed, the latency of each from sending to answer, and the
   CPU time, memory and fsyncs of each process.
4. The callers stop, payments in flight finish, and `measuring` has all records audited: every decision,
   entry, account and chain. A load that fails its audit has failed, however fast it was.

Callers and nodes share the machine, so the figures show the cost of the callers separately. Figures from one
run can be compared with each other, but not those from two machines.
"""
