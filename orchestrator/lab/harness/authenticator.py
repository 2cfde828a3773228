"""A passkey in software, which answers the gateway's options as a browser and its authenticator would."""

import json
import os
from hashlib import sha256
from urllib.parse import urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from fido2 import cbor
from fido2.cose import ES256
from fido2.utils import websafe_encode
from fido2.webauthn import AuthenticatorData

PRESENT = AuthenticatorData.FLAG.UP
VERIFIED = PRESENT | AuthenticatorData.FLAG.UV


class Authenticator:
    """Holds one passkey. ``client_data`` replaces what an honest browser at ``origin`` would report."""

    def __init__(self, origin: str, key: ec.EllipticCurvePrivateKey | None = None) -> None:
        self.origin, self.user_handle = origin, ""
        self.key, self.credential_id = key or ec.generate_private_key(ec.SECP256R1()), os.urandom(16)
        self.public_key = cbor.encode(ES256.from_cryptography_key(self.key.public_key()))  # type: ignore[no-untyped-call]
        """The COSE key that `create` reports. A test may replace it with any bytes."""

    def create(self, options: str, flags: int = VERIFIED, **client_data: object) -> str:
        """Return the RegistrationResponseJSON for a PublicKeyCredentialCreationOptionsJSON."""
        self.user_handle = json.loads(options)["user"]["id"]
        credential = bytes(16) + len(self.credential_id).to_bytes(2) + self.credential_id + self.public_key
        data = self._authenticator_data(flags | AuthenticatorData.FLAG.AT, credential)
        return self._encode(
            clientDataJSON=websafe_encode(self._client_data("create", options, client_data)),
            attestationObject=websafe_encode(cbor.encode({"fmt": "none", "authData": data, "attStmt": {}})),
        )

    def sign(self, options: str, flags: int = VERIFIED, **client_data: object) -> str:
        """Return the AuthenticationResponseJSON for a PublicKeyCredentialRequestOptionsJSON."""
        data, client = self._authenticator_data(flags), self._client_data("get", options, client_data)
        return self._encode(
            clientDataJSON=websafe_encode(client),
            authenticatorData=websafe_encode(data),
            signature=websafe_encode(self.key.sign(data + sha256(client).digest(), ec.ECDSA(hashes.SHA256()))),
            userHandle=self.user_handle,
        )

    def _authenticator_data(self, flags: int, credential: bytes = b"") -> bytes:
        host = urlsplit(self.origin).hostname or ""
        return sha256(host.encode()).digest() + bytes([flags]) + bytes(4) + credential

    def _client_data(self, ceremony: str, options: str, changes: dict[str, object]) -> bytes:
        usual = {
            "type": f"webauthn.{ceremony}",
            "challenge": json.loads(options)["challenge"],
            "origin": self.origin,
        }
        return json.dumps(usual | changes).encode()

    def _encode(self, **response: str) -> str:
        credential_id = websafe_encode(self.credential_id)
        return json.dumps(
            {"type": "public-key", "id": credential_id, "rawId": credential_id, "response": response}
        )
