"""`cluster chaos run`: puts a cluster under load, breaks it by a seeded schedule, and judges it by its files.

1. `schedule` draws from a seed what is broken when. The schedule is data: it is written into the report and
   can be read back to repeat the campaign.
2. `stage` creates a test cluster, in a folder that is kept if anything is wrong. Or it takes the running
   cluster, which must be sound before and keeps running afterwards.
3. `callers` pay and read, each in a thread. `courier` is a process that pays from an outbox and is itself
   killed now and then. All of them record every answer (`history`).
4. `nemesis` injects the faults at their scheduled times.
5. Then everything is healed, new payments must commit at every bank, callers settle their open payments, and
   the cluster is stopped.
6. `judge` compares what clients were told with the database files, using the audit and its own rules about
   histories. It asks no running node. The supervisor's journal shows nodes that crashed or hung by their own
   fault, even if they recovered. A campaign without payments, or in which no planned fault could be
   injected, fails: it proves nothing.
7. `report` writes the verdict, a page with charts, JUnit, and the bundle for a replay.

Times are seconds since the start of the campaign, on the machine's monotonic clock.
Sources: Jepsen (bank test, histories, nemeses), TigerBeetle's Vortex, etcd's robustness tests.
"""
