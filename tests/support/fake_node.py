"""A node without gRPC, for tests of the supervisor. It sends its status to every TCP connection."""

import argparse
import json
import os
import select
import signal
import socket
import sys
from pathlib import Path


def main() -> None:
    parser = argparse.ArgumentParser()  # not click, so that it starts quickly under `python -S`
    parser.add_argument("--listen", required=True)
    parser.add_argument("--instance", required=True)
    parser.add_argument("--lifeline-fd", type=int, required=True)
    parser.add_argument("--exit-reason-fd", type=int)
    parser.add_argument("--exit", type=int, help="print an error and exit with this code")
    parser.add_argument("--exit-if", type=Path, help="but only if this file exists")
    parser.add_argument("--not-ready-if", type=Path, help="report not ready while this file exists")
    parser.add_argument("--ignore-term", action="store_true")
    flags = parser.parse_args()
    if flags.exit is not None and (flags.exit_if is None or flags.exit_if.exists()):
        os.write(flags.exit_reason_fd, b"cannot continue")
        sys.stderr.write("cannot continue\nclosing\n")
        sys.exit(flags.exit)
    signal.signal(signal.SIGTERM, signal.SIG_IGN if flags.ignore_term else lambda *_: os._exit(0))
    host, _, port = flags.listen.rpartition(":")
    with socket.create_server((host, int(port))) as listener:
        while flags.lifeline_fd not in select.select([listener, flags.lifeline_fd], [], [])[0]:
            reason = "warming up" if flags.not_ready_if and flags.not_ready_if.exists() else ""
            health = {"is_ready": not reason, "reason": reason, "counters": {"committed": 3, "declined": 1}}
            with listener.accept()[0] as connection:
                connection.sendall(json.dumps({"responder": flags.instance, "health": health}).encode() + b"\n")


if __name__ == "__main__":
    main()
