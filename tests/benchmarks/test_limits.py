"""The benchmark of the limits runs at a small size."""

import pytest
from click.testing import CliRunner

from tests.benchmarks.limits.__main__ import main
from tests.benchmarks.limits.files import CASES
from tests.benchmarks.limits.statements import CONFIGS
from tests.support.running_cluster import require_postgres

pytestmark = [pytest.mark.release, pytest.mark.cluster, pytest.mark.timeout(420)]


def test_every_file_is_read_and_a_statement_is_imported_into_each_database():
    require_postgres()
    done = CliRunner().invoke(main, ["--scale", "0.002"], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    titles = {line.split("|")[1].strip() for line in done.output.splitlines() if line}
    assert titles >= {*CASES, *CONFIGS}
