"""``python -m tests.year``."""

import compileall
import os
import shutil
import sys
import tempfile

from tests.support.namespaces import run_isolated
from tests.year import PACKAGES
from tests.year.hosts import CHECKOUT

if os.geteuid():
    sys.exit("error: this test creates namespaces and mounts, so run it as root")
if missing := sorted({package for program, package in PACKAGES.items() if not shutil.which(program)}):
    sys.exit(f"error: programs are missing; on Debian, run: apt-get install {' '.join(missing)}")

for package in ("client/interbank", "nodes"):
    compileall.compile_dir(CHECKOUT / package, quiet=1)  # The nodes' users cannot write there.
os.umask(0o022)
folder = tempfile.mkdtemp(prefix="year-")
if run_isolated([sys.executable, "-u", "-m", "tests.year.story", folder]):
    sys.exit(f"FAILED: the files and the journal of each host are in {folder}/hosts")
shutil.rmtree(folder)
