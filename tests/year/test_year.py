"""`make year`, as a test."""

import os
import subprocess
import sys

import pytest

from tests.support.tools import require_programs, skip_for_lack_of
from tests.year import PACKAGES
from tests.year.hosts import CHECKOUT

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(900)]


def test_an_operators_year_ends_with_a_clean_audit_and_no_withdrawn_credential_works(tmp_path):
    require_programs(*PACKAGES)
    probe = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "ip", "link", "add", "type", "veth"]
    if os.geteuid() or subprocess.run(probe, capture_output=True, check=False).returncode:
        skip_for_lack_of("root, with permission to create namespaces")
    environment = {**os.environ, "TMPDIR": str(tmp_path), "PYTHONPATH": f"{CHECKOUT}:{CHECKOUT / 'client'}"}
    assert subprocess.run([sys.executable, "-m", "tests.year"], env=environment, check=False).returncode == 0
