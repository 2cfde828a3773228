"""A bank's client for its customers, with a fake stub."""

from unittest.mock import Mock

from interbank.v1 import customer_pb2 as pb
from nodes.core.users.enrolment import BATCH_MAX
from orchestrator.admin.registry.customers import CustomerClient
from tests.support.fake_admin import FakeAdmin


def test_no_customer_is_lost_or_repeated_between_batches_or_pages():
    names = [f"user{number}" for number in range(BATCH_MAX + 1)]
    rows = [{"name": name} for name in names]
    for method in (CustomerClient.enrol, CustomerClient.relink):
        assert [each.name for each in method(Mock(call=lambda request: request), rows, "")] == names
    pages = {
        "": pb.ListCustomersResponse(customers=rows[:1], next_page_token="next"),
        "next": pb.ListCustomersResponse(customers=rows[1:]),
    }
    client = FakeAdmin(ListCustomers=lambda request: pages.pop(request.page_token))
    assert [each.name for each in CustomerClient.customers(client)] == names
