"""The detached process of a sandbox, which `lifecycle.start_sandbox` starts."""

import sys

from orchestrator.lab.sandbox.lifecycle import run_detached

if __name__ == "__main__":
    run_detached(*sys.argv[1:])
