"""Documents that carry their own checksum: an audit's checkpoint, and a backup's manifest.

The checksum reveals a damaged or carelessly edited file. It is no signature: whoever can write the file can also
compute it again.
"""

from hashlib import sha256
from pathlib import Path
from typing import TypeVar

from msgspec import DecodeError, Raw, Struct, json

from orchestrator.config.files import atomic_write
from orchestrator.output.errors import CommandError

Content = TypeVar("Content", bound=Struct)

_FORMAT = 1


class _Envelope(Struct):
    format: int
    kind: str
    sha256: str
    content: Raw


def write_checked(path: Path, content: Struct, kind: str) -> str:
    """Write a document of a ``kind``, such as "audit checkpoint", atomically, and return its checksum."""
    encoded = json.encode(content)
    digest = sha256(encoded).hexdigest()
    atomic_write(path, json.encode(_Envelope(_FORMAT, kind, digest, Raw(encoded))) + b"\n")
    return digest


def read_checked(path: Path, schema: type[Content], kind: str, advice: str) -> tuple[Content, str]:
    """Return a document and its checksum. Raises `CommandError`, which ends with ``advice``."""
    try:
        envelope = json.decode(path.read_bytes(), type=_Envelope)
        if envelope.format != _FORMAT:
            raise CommandError(f"{path} was written by a newer release: use that release")
        if envelope.kind != kind:
            raise CommandError(f"{path} is no {kind}, but another file of this program: name the right file")
        if sha256(envelope.content).hexdigest() != envelope.sha256:
            raise CommandError(f"{path} was changed after it was written: {advice}")
        return json.decode(envelope.content, type=schema), envelope.sha256
    except (DecodeError, UnicodeDecodeError) as error:
        raise CommandError(f"{path} is damaged, or is no {kind} ({error}): {advice}") from error
    except OSError as error:
        raise CommandError(f"cannot read {path} ({error.strerror}): {advice}") from error
