"""A configuration file beyond its limit is refused before it is parsed."""

import json

import pytest

from nodes.common.errors import ConfigError
from orchestrator.config.cluster_yaml import CONFIG_BYTES_MAX, load_config
from orchestrator.config.users_json import USERS_BYTES_MAX, USERS_MAX, parse_users, read_users_file


@pytest.mark.parametrize(
    ("read", "limit", "figure"),
    [(load_config, CONFIG_BYTES_MAX, "1 MB"), (read_users_file, USERS_BYTES_MAX, "100 MB")],
)
def test_a_file_that_is_too_large_is_refused(tmp_path, read, limit, figure):
    with (path := tmp_path / "file").open("wb") as file:
        file.truncate(limit + 1)
    with pytest.raises(ConfigError, match=figure):
        read(path)


def test_too_many_users_are_one_mistake():
    with pytest.raises(ConfigError, match="200,001 users") as caught:
        parse_users(json.dumps({"users": [{}] * (USERS_MAX + 1)}), "EUR")
    assert "users[0]" not in str(caught.value)
