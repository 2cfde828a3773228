"""``python -m orchestrator`` is the `cluster` command."""

import signal


def _run() -> None:
    """Import the command and run it. Ctrl-C during the import exits without a traceback."""
    handles_sigint = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if handles_sigint:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    from orchestrator.cli.main import main

    if handles_sigint:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    main()


_run()
