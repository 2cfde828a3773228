"""Only a private P-256 key signs tokens; retired keys are read from the file beside it."""

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)

from nodes.common.errors import ConfigError
from nodes.security.signing_keys import (
    RetiredKey,
    encode_retired_keys,
    load_token_key,
    load_token_keys,
    retired_keys_path,
)

KEY, NEXT_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
RETIRED = (RetiredKey(KEY.public_key(), 1_800_000_000),)


def save(path: Path, key: PrivateKeyTypes, mode: int = 0o600, password: bytes | None = None) -> Path:
    encryption = BestAvailableEncryption(password) if password else NoEncryption()
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption))
    path.chmod(mode)
    return path


def load_error(path: Path) -> str:
    with pytest.raises(ConfigError) as caught:
        load_token_key(path)
    assert str(path) in str(caught.value)
    return str(caught.value)


def test_a_key_with_safe_permissions_is_read(tmp_path: Path) -> None:
    assert load_token_key(save(tmp_path / "token.key", KEY)).private_numbers() == KEY.private_numbers()


def test_a_missing_key_is_named(tmp_path: Path) -> None:
    assert "run `cluster up`" in load_error(tmp_path / "token.key")


@pytest.mark.parametrize("mode", [0o604, 0o660, 0o644, 0o610])
def test_a_key_that_others_can_read_is_rejected(tmp_path: Path, mode: int) -> None:
    assert "chmod 600" in load_error(save(tmp_path / "token.key", KEY, mode))


@pytest.mark.parametrize(
    "text", [b"", b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n", b"\xff" * 9]
)
def test_a_file_without_a_key_is_rejected(tmp_path: Path, text: bytes) -> None:
    path = tmp_path / "token.key"
    path.write_bytes(text)
    path.chmod(0o600)
    assert "is not an unencrypted PEM private key: delete it and let `cluster up`" in load_error(path)


def test_an_encrypted_key_is_rejected(tmp_path: Path) -> None:
    assert "is not an unencrypted PEM private key" in load_error(
        save(tmp_path / "token.key", KEY, password=b"secret")
    )


@pytest.mark.parametrize(
    "key", [ec.generate_private_key(ec.SECP384R1()), rsa.generate_private_key(65537, 2048)], ids=["P-384", "RSA"]
)
def test_a_key_of_another_type_is_rejected(tmp_path: Path, key: PrivateKeyTypes) -> None:
    assert "is not on the curve P-256" in load_error(save(tmp_path / "token.key", key))


def test_retired_keys_are_read_from_the_file_beside_the_key(tmp_path: Path) -> None:
    path = save(tmp_path / "token.key", NEXT_KEY)
    assert load_token_keys(path).retired == ()
    retired_keys_path(path).write_bytes(encode_retired_keys(RETIRED))
    keys = load_token_keys(path)
    assert keys.signing_key.private_numbers() == NEXT_KEY.private_numbers()
    assert keys.retired == RETIRED


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"retired": [{"until": 5}]}',
        '{"retired": [{"public_key": "x", "until": 5}]}',
        '{"retired": [{"public_key": 5, "until": 5}]}',
    ],
)
def test_an_invalid_file_of_retired_keys_is_rejected(tmp_path: Path, text: str) -> None:
    path = save(tmp_path / "token.key", NEXT_KEY)
    retired_keys_path(path).write_text(text)
    with pytest.raises(ConfigError, match="is not a list of retired token keys"):
        load_token_keys(path)
