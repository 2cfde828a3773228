"""Everything that only tests or demonstrates a cluster. Only the commands in `orchestrator.cli` import it.

chaos        `cluster chaos`: injects faults, one at a time or on a seeded schedule
bench        `cluster bench`: measures throughput, latency and resource usage
demo         `cluster demo`: one payment that survives the crash of a bank
sandbox      `cluster sandbox`: disposable clusters for other people's tests
conform      `cluster conform`: the conformance kit for ledger connectors
examples     `cluster shop` and ``ledger: example``: a shop and a ledger that you can copy
harness      the temporary clusters, workloads and checks that these experiments share
fault_proxy  the process through which every connection of a test cluster passes
"""
