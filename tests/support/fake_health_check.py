"""The health checker for `fake_node`: the protocol of `orchestrator.supervisor.health_check`, over plain TCP."""

import json
import socket
import sys
import threading
import time

targets: dict[str, dict | None] = {}


def poll(node: str, target: dict) -> None:
    host, _, port = target["address"].rpartition(":")
    while targets[node] is target:
        try:
            with socket.create_connection((host, int(port)), timeout=0.3) as connection:
                result = json.loads(connection.recv(4096))
        except (OSError, ValueError) as error:
            result = {"error": repr(error), "waited_s": 0.0}
        sys.stdout.write(json.dumps({"node": node, "instance": target["instance"], **result}) + "\n")
        sys.stdout.flush()
        time.sleep(0.03)


if __name__ == "__main__":
    for message in map(json.loads, sys.stdin):
        targets[message["node"]] = message["target"]
        if message["target"]:
            threading.Thread(target=poll, args=(message["node"], message["target"]), daemon=True).start()
