"""Valid answers of a passkey for the fuzzer, and authenticators that report odd credentials."""

import json
import random

from cryptography.hazmat.primitives.asymmetric import ec
from fido2 import cbor
from fido2.utils import websafe_decode, websafe_encode

from interbank.v1 import passkey_pb2
from nodes.core.users.passkeys import Passkey, passkey_host
from nodes.security import webauthn
from tests.integration.fuzz.mutation import change_bytes
from tests.support.authenticator import Authenticator

ORIGIN = "https://pay.example"
BEGIN_LOGIN = passkey_pb2.BeginPasskeyLoginRequest(origin=ORIGIN)
BEGIN_REGISTRATION = {"origin": ORIGIN, "name": "Key", "password": "alice123"}
OPTIONS = webauthn.creation_options(ORIGIN, bytes(32), ("payments", "id"), "bob", ())
CHALLENGE_CHARACTERS_MAX = 5500
"""In base64, a longer challenge would approach the 8 KiB of metadata that a gRPC client always accepts."""
_DEVICE = Authenticator(ORIGIN, ec.derive_private_key(2**200 + 1, ec.SECP256R1()))
_DEVICE.credential_id = bytes(16)
CREATED, SIGNED = _DEVICE.create(OPTIONS), _DEVICE.sign(OPTIONS)
CLIENT_DATA = websafe_decode(json.loads(CREATED)["response"]["clientDataJSON"]).decode()
_PASSKEY = Passkey(webauthn.verify_creation(webauthn.parse_credential(CREATED)), passkey_host(ORIGIN), "Key", 1)


def odd_device(rng: random.Random) -> Authenticator:
    """Return an authenticator whose credential id may be long, and whose public key may be damaged."""
    device = Authenticator(ORIGIN)
    device.credential_id = rng.randbytes(rng.choice([0, 16, 16, 1023, 1023, 1023, 2000]))
    match rng.randrange(4):
        case 0:
            device.public_key = change_bytes(rng, device.public_key)
        case 1:
            odd_value = rng.choice([-257, -8, 0, True, "text", b"", bytes(3000), [[[1]]], {1: 2}])
            key = cbor.decode(device.public_key) | {rng.choice([1, 3, 4, -1, -2, -3]): odd_value}
            device.public_key = cbor.encode(key)
    return device


def verify_creation(text: str) -> None:
    webauthn.verify_creation(webauthn.parse_credential(text))


def verify_signature(text: str) -> None:
    webauthn.verify_signature(webauthn.parse_credential(text), [_PASSKEY])


def verify_client(text: str) -> None:
    """Verify a new passkey with this client data, which no signature covers."""
    fields = json.loads(CREATED)
    fields["response"]["clientDataJSON"] = websafe_encode(text.encode())
    verify_creation(json.dumps(fields))
