"""A sandbox's faults under a parallel test suite. FAULT_ROUNDS sets how often each fault runs."""

import itertools
import json
import os
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.support.running_cluster import call
from tests.support.sandbox_faults import FAULTS, Payer, check_fault, cluster_of

ROUNDS = int(os.environ.get("FAULT_ROUNDS", "2"))

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300 * ROUNDS)]


def test_faults_keep_their_results_with_four_tests_in_parallel(tmp_path):
    started = call(tmp_path, "sandbox", "up", "--plain-http", f"--owner-pid={os.getpid()}", TMPDIR=str(tmp_path))
    assert started.returncode == 0, started.stderr
    sandbox = json.loads(started.stdout)
    headers = {"Authorization": f"Bearer {sandbox['api_key']}"}

    def check(case):
        number, fault = case
        with httpx.Client(base_url=sandbox["api_url"], headers=headers, trust_env=False, timeout=300) as http:
            # Every second round pays within one bank.
            check_fault(Payer(http, "bob@HDFC" if number % 2 else "alice@SBI"), fault, tmp_path)

    try:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(check, itertools.product(range(ROUNDS), FAULTS)))
        cluster_of(sandbox).run("audit")
    finally:
        call(tmp_path, "sandbox", "down", CLUSTER_FILE=sandbox["cluster_file"])
