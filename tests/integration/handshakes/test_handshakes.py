"""A short stress test; `make handshakes` runs a long one."""

import pytest

from tests.integration.handshakes.stress import run_stress

pytestmark = pytest.mark.slow

HANDSHAKES = 300


@pytest.mark.cluster
def test_no_handshake_fails_while_the_certificate_is_replaced_repeatedly(tmp_path):
    result = run_stress(tmp_path, handshakes=HANDSHAKES, replace_every_s=0.02)
    assert result.exit_code is None
    assert not result.failures
    assert result.handshakes >= HANDSHAKES
    assert result.replacements > 5
    assert len(result.served) > 5
