"""``python -m orchestrator`` is the `cluster` command."""

import signal


def _run() -> None:
    """Import the command and run it. During the import Ctrl-C ends the process silently: nothing has begun."""
    is_heeded = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if is_heeded:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    from orchestrator.cli.main import main

    if is_heeded:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    main()


_run()
