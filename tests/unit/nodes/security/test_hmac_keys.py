"""Loading the key that authenticates the commit log."""

import pytest

from nodes.common.errors import ConfigError
from nodes.security.hmac_keys import encode_hmac_key, load_hmac_key


@pytest.mark.parametrize(("size", "mode"), [(32, 0o644), (16, 0o600)])
@pytest.mark.slow
def test_a_key_that_others_can_read_or_that_is_cut_short_is_refused(tmp_path, size, mode):
    (path := tmp_path / "key").write_bytes(encode_hmac_key(bytes(size)))
    path.chmod(mode)
    with pytest.raises(ConfigError):
        load_hmac_key(path)
