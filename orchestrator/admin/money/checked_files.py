"""Reads and writes JSON documents that contain their own checksum, such as audit checkpoints.

The checksum detects a file that is damaged or was edited by mistake. It is not a signature: anyone who can write
the file can also recompute the checksum.
"""

from hashlib import sha256
from pathlib import Path

from msgspec import DecodeError, Raw, Struct, json

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write

_FORMAT = 1


class _Envelope(Struct):
    format: int
    kind: str
    sha256: str
    content: Raw


def write_checked(path: Path, content: Struct, kind: str) -> str:
    """Write a document atomically, and return its checksum. ``kind`` is its type, such as "audit checkpoint"."""
    encoded = json.encode(content)
    digest = sha256(encoded).hexdigest()
    atomic_write(path, json.encode(_Envelope(_FORMAT, kind, digest, Raw(encoded))) + b"\n")
    return digest


def read_checked[Content: Struct](
    path: Path, schema: type[Content], kind: str, advice: str
) -> tuple[Content, str]:
    """Return a document and its checksum.

    Raises `CommandError` if the file is not a valid document of this ``kind``. If the file is unreadable, damaged
    or modified, the message ends with ``advice``.
    """
    try:
        envelope = json.decode(path.read_bytes(), type=_Envelope)
        if envelope.kind == kind and envelope.format != _FORMAT:
            raise CommandError(f"{path} was written by a newer release: use that release")
        if envelope.kind != kind:
            raise CommandError(
                f"{path} is not a valid {kind}, but a different kind of file written by this program: specify the"
                " correct file"
            )
        if sha256(envelope.content).hexdigest() != envelope.sha256:
            raise CommandError(f"{path} was changed after it was written: {advice}")
        return json.decode(envelope.content, type=schema), envelope.sha256
    except (DecodeError, UnicodeDecodeError) as error:
        raise CommandError(f"{path} is damaged, or is not a valid {kind} ({error}): {advice}") from error
    except OSError as error:
        raise CommandError(f"cannot read {path} ({error.strerror}): {advice}") from error
