"""The bank list, which names the banks that may register."""

import pytest

from nodes.common.errors import ConfigError
from nodes.gateway.banks.registry import load_bank_list


def test_the_bank_list_is_loaded(tmp_path):
    (tmp_path / "banks.json").write_text('{"HDFC": "localhost:1", "SBI": null}')
    assert load_bank_list(tmp_path / "banks.json") == {"HDFC": "localhost:1", "SBI": None}


@pytest.mark.parametrize("text", [None, "", '["HDFC"]', '{"HDFC": 1}'])
def test_an_invalid_bank_list_is_an_error_that_names_the_file(tmp_path, text):
    path = tmp_path / "banks.json"
    if text is not None:
        path.write_text(text, encoding="latin-1")
    with pytest.raises(ConfigError, match=str(path)):
        load_bank_list(path)
