"""The basic tools of every process, including the orchestrator's.

process         the command line and the life cycle of a node
errors          the errors that an operator can fix
warning_codes   the codes of the warnings in a node's status
clock           the only source of the time in a node
batch_queue     group commit, for which `commit_delay` gathers more payments
read_scheduler  runs the fair schedule of reads on the event loop
failpoints      named places at which a test can crash or stall a process
payment_triggers  failpoint triggers that select one payment
outgoing_http   requests to servers that may be hostile, through any `outgoing_proxy`
waiting         waits that continue while there is progress
funding_file    a file of deposits or withdrawals, which like other `csv_files` comes from a spreadsheet
platform        all code that depends on the operating system
"""
