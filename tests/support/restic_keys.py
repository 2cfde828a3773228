"""Makes a restic repository quick to open. Each command would spend half a second on deriving its key."""

import hashlib
import json
from base64 import b64decode, b64encode
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305


def cheapen_key(repository: Path, password: bytes) -> None:
    """Encrypt the master key again, with the same password and scrypt's lowest cost.

    restic has no option for that cost, so this follows the section on keys in its design document.
    """
    [file] = repository.glob("keys/*")
    old = json.loads(file.read_bytes())
    new = old | {"N": 2, "r": 1, "p": 1}
    salt, sealed = b64decode(old["salt"]), b64decode(old["data"])
    nonce, data = sealed[:16], sealed[16:-16]

    def crypt(key: bytes, text: bytes) -> bytes:
        return Cipher(algorithms.AES(key), modes.CTR(nonce)).encryptor().update(text)

    for cost in old, new:  # The first pass decrypts, and the second encrypts.
        keys = hashlib.scrypt(password, salt=salt, n=cost["N"], r=cost["r"], p=cost["p"], maxmem=2**28)
        data = crypt(keys[:32], data)
    tag = Poly1305.generate_tag(keys[48:] + crypt(keys[32:48], bytes(16)), data)
    content = json.dumps(new | {"data": b64encode(nonce + data + tag).decode()}).encode()
    file.with_name(hashlib.sha256(content).hexdigest()).write_bytes(content)
    file.unlink()
