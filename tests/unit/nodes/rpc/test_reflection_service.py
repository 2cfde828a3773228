"""Tools such as grpcurl can look up what they need to make a call."""

import pytest
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest

from interbank.v1.payment_pb2 import DESCRIPTOR
from nodes.rpc.reflection_service import reflection_service


@pytest.mark.slow
async def test_a_file_is_found_by_its_name_and_by_one_of_its_methods():
    async def requests():
        yield ServerReflectionRequest(file_by_filename=DESCRIPTOR.name)
        yield ServerReflectionRequest(file_containing_symbol="interbank.v1.PaymentService.Pay")

    responses = reflection_service([]).ServerReflectionInfo(requests(), None)
    by_name, by_method = [response.file_descriptor_response.file_descriptor_proto async for response in responses]
    assert by_name[0] == by_method[0]
