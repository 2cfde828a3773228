"""The benchmark, `cluster bench`.

run        measures throughput, latency and resource usage, and then audits the records
generator  a process that generates a load of payments
shoppers   simulated customers who complete whole checkouts
history    the transactions of a synthetic history
campus     the users and transactions of a synthetic closed loop
preload    the program that writes either history into a stopped cluster, with the nodes' own code
"""
