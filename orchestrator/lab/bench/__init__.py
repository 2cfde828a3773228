"""The benchmark, `cluster bench`.

run        measures throughput, latency and resource usage, and then audits the records
generator  a process that generates a load of payments
shoppers   simulated customers who complete whole checkouts
history    the transactions of a synthetic history
preload    the program that writes that history into a stopped cluster, with the nodes' own code
"""
