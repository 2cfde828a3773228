"""The advice in a node's messages must also work under systemd, Compose and Kubernetes."""

import re
from pathlib import Path

import nodes


def test_no_node_recommends_a_command_that_needs_the_supervisor():
    command = re.compile(r"(?<!in a local cluster, with )`cluster (down|restart|ps|logs|events)\b")
    # The errors in `nodes.control` are about a supervisor that exists.
    sources = [path for path in Path(nodes.__file__).parent.rglob("*.py") if path.parent.name != "control"]
    assert [path for path in sources if command.search(path.read_text())] == []
