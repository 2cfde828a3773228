"""The crash matrix: every crash point, in every process that can reach it, while payments run.

For each cell a process is ordered to crash (`orchestrator.chaos.crashing`), brought to the point
(`provocations`), and the outcome is judged (`judging`). The cluster must serve again, nothing may stay in
doubt, no money may be made or lost, and every answer that a client ever got must still hold, both when
the payment is looked up by its id and when it is sent again. At the end the cluster is stopped, and all
files are compared with each other and with those answers (`nodes.audit.checks`). A point that could not be
reached counts as a failure.

Everything runs in scratch clusters (`ground`) with the profile test.
"""
