"""The one way in which a command calls a node. The type of a request selects the RPC and its type of response."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from google.protobuf.message_factory import GetMessageClass

from interbank.connection import Connection
from nodes.rpc import bulk
from nodes.rpc.calls import (
    PagedRequest,
    StreamRequest,
    UnaryRequest,
    bind_method,
    find_method,
    method_path,
    request_next_page,
)


class NodeConnection(Connection):
    """A blocking connection that can call any RPC of a node. Every method can raise `interbank.ClientError`."""

    def call[Response](self, request: UnaryRequest[Response], timeout_s: float | None = None) -> Response:
        """Call the RPC that takes ``request``. The default timeout suits a query, or a change without a bank."""

        def bind() -> Any:
            if bulk.needs_parts(request):
                return partial(bulk.call_blocking, self._channel)
            return bind_method(self._channel, type(request))

        response: Response = self._call(bind, request, timeout=timeout_s)
        return response

    def pages[Response](
        self, request: PagedRequest[Response], timeout_s: float | None = None
    ) -> Iterator[Response]:
        """Yield each page of a list, with one `call` for each."""
        following: PagedRequest[Response] | None = request
        while following is not None:
            page = self.call(following, timeout_s)
            following = request_next_page(following, page)
            yield page

    def stream[Response](self, requests: Sequence[StreamRequest[Response]], timeout_s: float) -> list[Response]:
        """Send one or more requests as a stream, and return all responses. A retry sends the whole stream."""
        request_type: Any = type(requests[0])
        method = find_method(request_type)

        def exchange(requests: Sequence[StreamRequest[Response]], **options: Any) -> list[Response]:
            stub_method: Any = self._channel.stream_stream(
                method_path(method), request_type.SerializeToString, GetMessageClass(method.output_type).FromString
            )
            return list(stub_method(iter(requests), **options))

        return self._call(lambda: exchange, requests, timeout=timeout_s)
