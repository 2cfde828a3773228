"""CI sees every area of the product, and cannot pass by skipping tests."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parent
OUTSIDE_CI = {
    "e2e/test_absent_bank_restarts.py",  # The unit tests of backups and audits do without a bank too.
    "e2e/test_alerts.py",  # test_safeguards.py receives the alerts of a real supervisor.
    "e2e/test_backup.py",  # tests/history restores a backup, and test_safeguards.py takes the nightly one.
    "e2e/test_chaos_replicated.py",  # test_chaos.py and test_replicated.py cover its two halves.
    "e2e/test_confinement.py",  # test_safeguards.py tries what a confined process can reach.
    "e2e/test_console_idle_timeout.py",  # The console's unit tests cover the timeout.
    "e2e/test_distributions.py",  # It builds the wheels, which the workflow build.yml does too.
    "e2e/test_envoy.py",  # test_incident_response.py exports the proxy's files.
    "e2e/test_hung_disk.py",  # test_power_cuts.py freezes a real file system.
    "e2e/test_importers.py",  # It gives our statements to other people's programs.
    "e2e/test_join.py",  # test_remote_bank.py runs a bank on a host of its own.
    "e2e/test_launcher.py",  # Every run of CI uses the launcher on a fresh checkout.
    "e2e/test_lost_connection_in_doubt.py",  # test_console_in_doubt.py resolves a payment on that page.
    "e2e/test_matrix.py",  # It tests the harness of a long proof.
    "e2e/test_off_site_backups.py",  # test_payout_command.py and tests/compatibility recover a lost machine.
    "e2e/test_package.py",  # It builds the Debian package, which tests/deployments installs.
    "e2e/test_parallel_faults.py",  # test_sandbox.py runs each fault once, beside other payments.
    "e2e/test_personal_data.py",  # test_leavers.py erases a member.
    "e2e/test_portable.py",  # It repeats the daily commands with the fallbacks for other systems.
    "e2e/test_postgresql.py",  # test_replicated.py, test_promoted_standby.py and tests/history are cheaper.
    "e2e/test_programs_of_others.py",  # test_docs.py runs the examples of the README.
    "e2e/test_saved_keys.py",  # tests/compatibility and the unit tests of backups recover from saved keys.
    "e2e/test_second_provider.py",  # test_bank_customers.py logs in at a provider.
    "e2e/test_semester.py",  # test_mail_server.py and test_passkeys.py invite members.
    "e2e/test_shell_api_keys.py",  # test_api_keys.py and test_shell.py cover its two halves.
    "e2e/test_site_search.py",  # It builds the documentation site, and runs none of the product.
    "e2e/test_slow_network.py",  # It counts the bytes of pages.
    "e2e/test_takeover.py",  # test_incident_response.py secures a user.
    "e2e/test_temp_cluster.py",  # It tests the harness of the benchmarks.
    "e2e/test_user_import.py",  # The unit tests of the import interrupt it too.
    "e2e/test_web_processes.py",  # test_http_api.py and test_console.py run those processes.
    "e2e/test_web_replicas.py",  # test_stall.py and test_scan.py run replicas of the console.
    "integration/nodes/test_sample_data.py",  # CI cannot install its data.
}


def has_test_in_ci(source):
    if "mark.ci" in source:
        return True
    statements = [ast.unparse(node) for node in ast.parse(source).body]
    shared = "".join(text for text in statements if text.startswith("pytestmark"))
    return any(
        "def test_" in text and not re.search(r"mark\.(slow|release)", shared + text) for text in statements
    )


def test_ci_runs_something_from_every_file_that_starts_nodes():
    files = [
        file
        for folder in ("e2e", "integration/nodes", "integrations/ledgers")
        for file in TESTS.glob(f"{folder}/**/test_*.py")
    ]
    left_out = {str(file.relative_to(TESTS)) for file in files if not has_test_in_ci(file.read_text())}
    assert left_out == OUTSIDE_CI, "give the file's most ordinary test the marker `ci`"


def test_only_a_lack_of_sample_data_may_skip_a_test_in_ci(tmp_path):
    for name, source in {
        "call": "def test(): pytest.skip('needs root')",
        "marker": "@pytest.mark.skip\ndef test(): pass",
        "module": "pytest.importorskip('missing')",
        "samples": "def test(): pytest.skip('needs SAMPLE_DATA')",
    }.items():
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{source}")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tools", "--continue-on-collection-errors"]
    variables = {"REQUIRE_TOOLS": "1", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(TESTS.parent)}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert "1 failed, 1 skipped, 2 errors" in done.stdout


def test_a_second_run_takes_only_the_tests_that_have_not_passed(tmp_path):
    (tmp_path / "passed").touch()
    (tmp_path / "test_two.py").write_text(
        "import os, pytest\ndef test_plain(): pass\ndef test_tool(): 'TOOL' in os.environ or pytest.skip()"
    )
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.passed_list", "--passed-list=passed"]
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(TESTS.parent)}
    for tools, summary in ({}, "1 passed, 1 skipped"), ({"TOOL": "1"}, "1 passed, 1 deselected"):
        assert summary in subprocess.check_output(command, cwd=tmp_path, env=variables | tools, text=True)
