"""The long tests of crash recovery on real clusters, built on `orchestrator.lab.harness`.

balances     what the receipts and a teller's log say that the accounts must have
matrix       ``make matrix``: a crash at every failpoint
own_ledger   ``make torture-own-ledger``: kills of a bank, its own ledger and the gateway
recovery     ``make torture-recovery``: the losses of `recovery_disasters`, under the load of `recovery_load`
scenarios    how the matrix drives a process to each failpoint
soak         ``make torture``: many chaos runs that only kill processes
"""
