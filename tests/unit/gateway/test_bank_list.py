"""The file that lists the banks that the gateway admits."""

import pytest

from nodes.common.errors import ConfigError
from nodes.gateway.banks.registry import load_bank_list


def test_the_banks_are_read(tmp_path):
    (tmp_path / "banks.json").write_text('{"HDFC": "localhost:1", "SBI": null}')
    assert load_bank_list(tmp_path / "banks.json") == {"HDFC": "localhost:1", "SBI": None}


@pytest.mark.parametrize(
    "text", [None, "", '["HDFC"]', '{"hdfc": "a:1"}', '{"HDFC": "a"}', '{"HDFC": 1}', "\xff", "[" * 100_000]
)
def test_an_invalid_bank_list_is_refused_and_its_file_named(tmp_path, text):
    path = tmp_path / "banks.json"
    if text is not None:
        path.write_text(text, encoding="latin-1")
    with pytest.raises(ConfigError, match=str(path)):
        load_bank_list(path)
