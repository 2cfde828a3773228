"""Where the Debian package keeps the program and the cluster."""

from pathlib import Path

from orchestrator.supervisor.unit import PACKAGED_UNIT

PROGRAM = Path("/usr/lib/interbank")
"""The program and its own Python, which belong to root."""
COMMAND = Path("/usr/sbin/cluster")
USER = "payments"
HOME = Path("/srv/payments")
DIRECTORY = HOME / "cluster"
"""The cluster's directory, or a symbolic link to it if the cluster is older than the package."""
UNIT = PACKAGED_UNIT.stem
SITE = Path("/etc/nginx/conf.d/payments.conf")
