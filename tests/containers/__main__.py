"""``python -m tests.containers``."""

import os
import shutil
import sys

from tests.containers.image import FOLDER, build_container, remove_container
from tests.support.namespaces import run_isolated

_PACKAGES = {"buildah": "buildah", "debootstrap": "debootstrap", "ip": "iproute2", "socat": "socat"}

if os.geteuid():
    sys.exit("error: this test creates namespaces and mounts, so run it as root")
if missing := [package for program, package in _PACKAGES.items() if not shutil.which(program)]:
    sys.exit(f"error: programs are missing; on Debian, run: apt-get install {' '.join(missing)}")

cluster = FOLDER / "cluster"
shutil.rmtree(cluster, ignore_errors=True)
build_container()
if run_isolated([sys.executable, "-m", "tests.containers.checks", str(cluster)]):
    sys.exit(f"FAILED: the volumes and the output of the services are in {cluster}/compose")
remove_container()
shutil.rmtree(cluster)
print("PASSED")
