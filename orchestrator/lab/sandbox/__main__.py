"""The detached process of a sandbox, which `lifecycle.start_sandbox` starts."""

import sys

from nodes.common.startup import quick_imports
lazy from orchestrator.lab.sandbox.lifecycle import run_detached

if __name__ == "__main__":
    with quick_imports():  # Like a command, it imports what it needs as it runs.
        run_detached(*sys.argv[1:])
