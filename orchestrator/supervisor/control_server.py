"""The server of the control socket. `control` is its client, and `daemon` handles the requests.

Only the user who runs the daemon can connect. The socket has mode 0600, and on Linux the server also checks the
user ID of the peer. The confined processes run as that user too, so each request must also contain a token from a
file that they cannot read.
"""

import asyncio
import json
import os
import secrets
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.platform import peer_credentials, short_socket_path
from nodes.control.client import Message, read_token, token_path

Responses = AsyncGenerator[Message]
_TOKEN_BYTES = 32


async def serve_control_socket(path: Path, handle: Callable[[Message], Responses]) -> asyncio.Server:
    """Listen at ``path``, replacing any socket there. The caller must hold the supervisor lock.

    ``handle`` yields the responses to a request, and is closed as soon as the client disconnects. A
    `CommandError` or ValueError from it becomes an error response.
    """
    token = _ensure_token(path)

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            try:
                # Read first: a client that is disconnected while it sends would conclude that no daemon runs.
                line = await reader.readline()
                _, uid = peer_credentials(writer.get_extra_info("socket"))
                if uid not in (None, os.getuid()):
                    raise CommandError(f"user {uid} may not control this cluster")
                request = json.loads(line)
                given = request.pop("token", "") if isinstance(request, dict) else ""
                if not secrets.compare_digest(ascii(given), ascii(token)):
                    raise CommandError(
                        f"the request lacks the token in {token_path(path)}: use the `cluster` command of the"
                        " release that is running. If that file is damaged, delete it"
                    )
                await _respond(reader, writer, handle(request))
            except (CommandError, ValueError) as error:
                await _send(writer, {"error": str(error)})
            finally:
                writer.close()

    path.unlink(missing_ok=True)  # noqa: ASYNC240 - one system call
    listener = socket.socket(socket.AF_UNIX)
    with short_socket_path(path) as address:
        listener.bind(address)
    path.chmod(0o600)  # noqa: ASYNC240 - nobody can connect before listen(2)
    return await asyncio.start_server(on_connection, sock=listener)


def _ensure_token(path: Path) -> str:
    """Return the socket's token. An existing one is kept, so that the daemon can start on a full disk."""
    if len(token := read_token(path)) != 2 * _TOKEN_BYTES:
        token = secrets.token_hex(_TOKEN_BYTES)
        atomic_write(token_path(path), token.encode())
    return token


async def _respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, responses: Responses) -> None:
    async def send_all() -> None:
        async with aclosing(responses):
            async for response in responses:
                await _send(writer, response)

    sending = asyncio.create_task(send_all())
    disconnected = asyncio.create_task(reader.read())
    try:
        await asyncio.wait((sending, disconnected), return_when=asyncio.FIRST_COMPLETED)
    finally:
        disconnected.cancel()
        sending.cancel()
    with suppress(asyncio.CancelledError):
        await sending


async def _send(writer: asyncio.StreamWriter, message: Message) -> None:
    writer.write(json.dumps(message).encode() + b"\n")
    await writer.drain()
