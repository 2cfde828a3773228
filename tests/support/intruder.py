"""Runs an attacker's code in a public process: ``python intruder.py MODULE ATTEMPTS OPTION...``.

The program starts as usual, but evaluates each expression in the JSON list ATTEMPTS instead of accepting
connections. It prints the expressions that the kernel has not refused.
"""

import json
import os
import resource
import socket
import sys
from errno import EXDEV
from importlib import import_module
from pathlib import Path

from nodes.http_server.connections import Acceptor


def _attack(attempts: list[str]) -> None:
    allowed = []
    for attempt in attempts:
        try:
            eval(attempt, {"os": os, "resource": resource, "socket": socket, "Path": Path})
        except PermissionError:
            continue
        except OSError as error:
            if error.errno == EXDEV:  # Landlock's answer to a hard link
                continue
            raise
        allowed.append(attempt)
    json.dump(allowed, sys.stdout)
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    program = import_module(f"{sys.argv[1]}.main")
    Acceptor.accept = lambda *_: _attack(json.loads(sys.argv[2]))
    program.main(sys.argv[3:])
