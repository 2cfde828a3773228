"""The payment shell, which accepts the same commands interactively, from ``-e`` options and from a pipe.

`parser` turns a line into a command, and `menu` builds one from the answers to its questions. `commands` runs that
command in a `session`, prints the result as formatted by `rendering`, and tracks the exit code. `outbox_worker`
sends payments in the background, and `pending` reports each of their outcomes once. `repl` implements the
interactive prompt, and `help` contains the description of each command.
"""
