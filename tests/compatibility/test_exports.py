"""The units and manifests that an earlier release has exported keep working."""

import runpy

import pytest

from nodes.http_api.main import main


def test_the_module_that_exports_of_1_0_run_is_the_command_of_the_api(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["nodes.api", "--help"])
    with pytest.raises(SystemExit) as ended:
        runpy.run_module("nodes.api", run_name="__main__")
    assert ended.value.code == 0
    assert main.help in capsys.readouterr().out
