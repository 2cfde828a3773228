"""The long tests of crash recovery on real clusters, built on `orchestrator.chaos.harness`.

matrix       ``make matrix``: a crash at every failpoint
scenarios    how the matrix drives a process to each failpoint
soak         ``make torture``: many chaos runs that only kill processes
"""
