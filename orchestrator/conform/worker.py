"""Runs a Python connector for the kit, in a process that can be killed, and that cannot make the kit hang.

It reads one line of JSON from standard input, answers with a line, and serves until that input ends.
"""

import json
import os
import pkgutil
import sys
import threading
from pathlib import Path

from interbank.connector_server import ConnectorServer


def main() -> None:
    """Answer with an empty line once the connector is served, or else with the error."""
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
