"""Fault injection and benchmarks on real clusters, all built on `orchestrator.lab.harness`.

run          `cluster chaos run`: the `nemesis` injects a seeded schedule of faults under load
failpoints   `cluster chaos crash`: the registry of failpoints, and the injection of a crash at a failpoint
bench        `cluster bench`: measures throughput, latency and resource usage
history      the transactions of a synthetic history
preload      the program that writes that history into a stopped cluster, before a benchmark starts
demo         `cluster demo`: one payment that survives the crash of a bank
sandbox      `cluster sandbox`: disposable clusters for tests
"""
