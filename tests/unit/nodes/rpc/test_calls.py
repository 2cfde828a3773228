"""A request alone selects its RPC, and a page selects the request for the next one."""

import pkgutil
from importlib import import_module
from unittest.mock import Mock

import pytest
from google.protobuf.message_factory import GetMessageClass

import interbank.v1
from interbank.v1 import account_pb2, operator_pb2, settlement_pb2
from nodes.rpc.calls import bind_method, find_method, request_next_page

SERVICES = [
    (module.name, service)
    for module in pkgutil.iter_modules(interbank.v1.__path__)
    if module.name.endswith("_pb2")
    for service in import_module(f"interbank.v1.{module.name}").DESCRIPTOR.services_by_name.values()
]


class Channel:
    """Describes each method that it is asked for."""

    def __getattr__(self, kind):
        def describe(path, request_serializer, response_deserializer, **_):
            return path, kind.endswith("_stream"), request_serializer, type(response_deserializer(b""))

        return describe


def test_every_request_is_bound_to_the_same_method_as_in_its_generated_stub():
    assert SERVICES
    for module, service in SERVICES:
        stub = getattr(import_module(f"interbank.v1.{module}_grpc"), f"{service.name}Stub")(Channel())
        for method in service.methods:
            assert bind_method(Channel(), GetMessageClass(method.input_type)) == getattr(stub, method.name)


def test_a_message_that_is_no_request_is_refused():
    with pytest.raises(TypeError, match="Window"):
        bind_method(Mock(), settlement_pb2.Window)


def test_every_request_with_a_cursor_has_a_last_page():
    requests = [GetMessageClass(method.input_type) for _, service in SERVICES for method in service.methods]
    paged = [request for request in requests if {"page_token", "before"} & set(request.DESCRIPTOR.fields_by_name)]
    assert paged
    for request in paged:
        assert request_next_page(request(), GetMessageClass(find_method(request).output_type)()) is None


@pytest.mark.parametrize(
    ("request_type", "page", "cursor"),
    [
        (account_pb2.ListAccountsRequest, {"next_page_token": "t"}, {"page_token": "t"}),
        (operator_pb2.SearchPaymentsRequest, {"next_before": 7}, {"before": 7}),
        (settlement_pb2.ListWindowsRequest, {"windows": [{"number": 9}, {"number": 8}]}, {"before": 8}),
    ],
)
def test_the_next_request_keeps_the_other_fields_and_leaves_the_first_unchanged(request_type, page, cursor):
    first, response_type = request_type(page_size=2), GetMessageClass(find_method(request_type).output_type)
    assert request_next_page(first, response_type(**page)) == request_type(page_size=2, **cursor)
    assert first == request_type(page_size=2)
