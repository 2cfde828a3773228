"""Lists the accounts at the banks, with their balances."""

from interbank.deadlines import deadlines
from interbank.v1.account_pb2 import ListAccountsRequest, ListAccountsResponse
from nodes.common.progress import show_waiting
from orchestrator.admin.client import AdminClient


def list_accounts(gateway: AdminClient, request: ListAccountsRequest) -> ListAccountsResponse:
    """Return the accounts and the unavailable banks of all pages in one response."""
    listed = ListAccountsResponse()
    with show_waiting("reading the accounts"):
        pages = list(gateway.pages(request, deadlines.slow_call_s))
    for page in pages:
        listed.MergeFrom(page)
    listed.ClearField("next_page_token")
    return listed
