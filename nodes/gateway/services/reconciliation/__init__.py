"""What each bank owes, what it holds, and why the two differ (`nodes.core.closed_loop.reconciliation`).

`books` reads the records up to one cut and adds up the lines, `items` lists what a line consists of, and `monitor`
turns a shortfall or a missing statement into a warning.
"""
