"""The shell: one command language for interactive use, for -e and for pipes.

`parser` turns a line into a command. `commands` runs it on a `session`, prints what `rendering` makes of the
result, and tracks the exit code. `outbox_worker` sends payments in the background, and `repl` is the prompt.
"""
