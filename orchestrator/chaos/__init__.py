"""Fault injection and benchmarks on real clusters, all built on `orchestrator.chaos.harness`.

run          `cluster chaos run`: the `nemesis` injects a seeded schedule of faults under load
soak         many such runs that only kill processes
matrix       `cluster chaos matrix`: a crash at each of the `failpoints`, reached by its `scenarios`
bench        `cluster bench`: throughput, latency and cost
demo         `cluster demo`: one payment that survives the crash of a bank
"""
