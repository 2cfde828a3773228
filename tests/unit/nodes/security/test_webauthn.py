"""A credential that the gateway stores is small, cheap to verify, and can always be read again."""

import json
import os

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from fido2 import cbor
from fido2.cose import RS256, EdDSA
from fido2.webauthn import AttestedCredentialData

from nodes.core.users.passkeys import PASSKEYS_MAX, Passkey
from nodes.security import webauthn
from tests.support.authenticator import Authenticator

ORIGIN, CHALLENGE = "https://pay.example", bytes(88)
OPTIONS = webauthn.creation_options(ORIGIN, CHALLENGE, ("payments", "id"), "alice", ())
ES256_KEY = cbor.decode(Authenticator(ORIGIN).public_key)


def register(device=None, **attributes):
    device = device or Authenticator(ORIGIN)
    vars(device).update(attributes)
    credential = webauthn.verify_creation(webauthn.parse_credential(device.create(OPTIONS)))
    return Passkey(credential, "pay.example", "Key", 1)


def rsa_key(modulus_bytes, exponent=b"\1\0\1"):
    return {1: 3, 3: RS256.ALGORITHM, -1: b"\xff" * modulus_bytes, -2: exponent}


def test_a_key_of_each_offered_algorithm_is_stored_unchanged():
    keys = [
        ES256_KEY,
        EdDSA.from_cryptography_key(ed25519.Ed25519PrivateKey.generate().public_key()),
        RS256.from_cryptography_key(rsa.generate_private_key(65537, 2048).public_key()),
    ]
    stored = [register(public_key=cbor.encode(key)).credential for key in keys]
    assert [AttestedCredentialData(credential).public_key for credential in stored] == keys


@pytest.mark.parametrize(
    "key",
    [
        pytest.param({3: -7}, id="no parameters"),
        pytest.param(ES256_KEY | {-3: bytes(32)}, id="a point that is not on the curve"),
        pytest.param(ES256_KEY | {-1: 2}, id="another curve"),
        pytest.param(ES256_KEY | {3: EdDSA.ALGORITHM}, id="the parameters of another algorithm"),
        pytest.param(rsa_key(64), id="a modulus that can be factored"),
        pytest.param(rsa_key(2048), id="a modulus that is slow to verify"),
        pytest.param(rsa_key(384, b"\xff" * 383), id="an exponent that is slow to verify"),
    ],
)
def test_a_key_that_is_unusable_weak_or_slow_is_refused(key):
    with pytest.raises(webauthn.CredentialError):
        register(public_key=cbor.encode(key))


@pytest.mark.parametrize("length", [0, 1024])
def test_a_credential_id_that_webauthn_forbids_is_refused(length):
    with pytest.raises(webauthn.CredentialError):
        register(credential_id=bytes(length))


def test_nested_parameters_are_not_stored_because_a_deeper_call_stack_could_not_parse_them():
    device = Authenticator(ORIGIN)
    plain = register(device)
    nested = b"\xa6" + device.public_key[1:] + cbor.encode(4) + b"\x81" * 300 + cbor.encode(0)
    assert register(device, public_key=nested) == plain


@pytest.mark.parametrize(("id_bytes", "listed"), [(64, PASSKEYS_MAX), (1023, 0)])
def test_a_challenge_for_ten_passkeys_fits_the_metadata_that_every_grpc_client_accepts(id_bytes, listed):
    devices = [Authenticator(ORIGIN) for _ in range(PASSKEYS_MAX)]
    passkeys = [register(device, credential_id=os.urandom(id_bytes)) for device in devices]
    options = webauthn.request_options(CHALLENGE, passkeys)
    assert len(options) * 4 / 3 < 7 * 1024, "binary metadata travels in base64"
    assert len(json.loads(options).get("allowCredentials", [])) == listed
    signed = webauthn.parse_credential(devices[-1].sign(options))
    assert webauthn.verify_signature(signed, passkeys) == passkeys[-1]
