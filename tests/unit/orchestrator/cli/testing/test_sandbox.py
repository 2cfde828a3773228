"""The options of `cluster sandbox up`, without its processes."""

import pytest

from tests.support.lazy_names import replace_everywhere


@pytest.mark.parametrize("bad", ["--origin=shop.example", "--owner-pid=99999999", "--listen=80", "--listen=a:0"])
def test_a_bad_option_is_a_usage_error(run, bad):
    assert run("sandbox", "up", bad).code == 2


def test_only_a_detached_sandbox_has_a_default_lifetime(run, monkeypatch):
    lifetimes_s = []
    for name in ("start_sandbox", "run_sandbox"):
        replace_everywhere(
            monkeypatch,
            f"orchestrator.lab.sandbox.lifecycle.{name}",
            lambda options, *_: lifetimes_s.append(options.lifetime_s) or {},
        )
    for options in ("", "--for=5m", "--foreground", "--foreground --for=5m"):
        run("sandbox", "up", *options.split())
    assert lifetimes_s == [3600, 300, None, 300]
