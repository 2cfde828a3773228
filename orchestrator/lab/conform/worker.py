"""Runs a Python connector in a separate process, which the kit can kill and which cannot block the kit.

The process reads its settings as one line of JSON from standard input, and replies with one line. It then serves
the connector until its standard input is closed.
"""

import json
import os
import pkgutil
import sys
import threading
from pathlib import Path

from interbank.connector_server import ConnectorServer


def main() -> None:
    """Start the connector's server. Print an empty line if it has started, or the error if it has not."""
    order = json.loads(sys.stdin.readline())
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    with os.fdopen(os.dup(1), "w") as answer:
        os.dup2(2, 1)  # what the connector prints goes to the log
        sys.path.append(str(Path.cwd()))
        try:
            private = json.loads(Path(order["options_file"]).read_bytes()) if order["options_file"] else {}
            connector = pkgutil.resolve_name(order["connector"])(**order["options"], **private)
            server = ConnectorServer(connector, ("127.0.0.1", order["port"]), *order["files"])
        except Exception as error:
            answer.write(f"{type(error).__name__}: {error}\n")
            raise
        answer.write("\n")
    server.serve_forever()


def _exit_with_parent() -> None:
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main()
