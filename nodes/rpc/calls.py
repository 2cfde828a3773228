"""Find the RPC of a request, and the request for the next page, for the commands and the servers alike.

Each RPC has its own type of request, so a request alone says what to call. At run time, the descriptors name the
method and its response. For mypy, `make proto` declares the same in the request's stub, as one of the methods that
the protocols below ask for. Those methods do not exist at run time.
"""

from collections.abc import Iterable
from copy import copy
from functools import cache
from typing import Any, Protocol

from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.message_factory import GetMessageClass


class UnaryRequest[Response](Protocol):
    """The request of an RPC that returns one response."""

    def _unary_response(self) -> Response: ...


class PagedRequest[Response](UnaryRequest[Response], Protocol):
    """The request of an RPC that returns a list in pages."""

    def _paged_response(self) -> Response: ...


class StreamRequest[Response](Protocol):
    """The request of an RPC that returns a stream of responses."""

    def _streamed_response(self) -> Response: ...


@cache
def find_method(request_type: Any) -> MethodDescriptor:
    """Return the RPC that takes this class of message. Raises TypeError if there is none."""
    message: Descriptor = request_type.DESCRIPTOR
    for service in message.file.services_by_name.values():
        methods: Iterable[MethodDescriptor] = service.methods
        for method in methods:
            if method.input_type.full_name == message.full_name:
                return method
    raise TypeError(f"{message.full_name} is not the request of an RPC")


def method_path(method: MethodDescriptor) -> str:
    """Return the name by which gRPC knows an RPC, such as ``/interbank.v1.PaymentService/Pay``."""
    return f"/{method.containing_service.full_name}/{method.name}"


def bind_method(channel: Any, request_type: Any) -> Any:
    """Return the stub method that sends one request of this class on a blocking or an asyncio channel.

    If the RPC takes a stream of requests, that request is the whole stream.
    """
    method = find_method(request_type)
    bind = channel.unary_stream if method.server_streaming else channel.unary_unary
    return bind(
        method_path(method), request_type.SerializeToString, GetMessageClass(method.output_type).FromString
    )


def request_next_page[Response](request: PagedRequest[Response], page: Response) -> PagedRequest[Response] | None:
    """Return a copy of ``request`` that asks for the page after ``page``, or None if that page was the last."""
    field, cursor = _find_cursor(page)
    if not cursor:
        return None
    following = copy(request)
    setattr(following, field, cursor)
    return following


def _find_cursor(page: Any) -> tuple[str, str | int]:
    match page.DESCRIPTOR.name:
        case "SearchPaymentsResponse":
            return "before", page.next_before
        case "ListWindowsResponse":  # It has no cursor, so the list ends with an empty page.
            return "before", page.windows[-1].number if page.windows else 0
        case _:
            return "page_token", page.next_page_token
