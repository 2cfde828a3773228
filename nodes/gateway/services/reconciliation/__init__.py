"""What each bank owes, what it holds, and why the two differ (`nodes.core.closed_loop.reconciliation`).

`books` reads the records up to one cut and adds up the lines, `figures` reports them, and `items` lists what a
line consists of. `actions` checks a request to sign the figures, and `signatures` reads what has been signed.
`unmarked` finds the debits that should be marked as settlements first.
`monitor` turns a shortfall, a missing statement or an unsigned month into a warning.
"""
