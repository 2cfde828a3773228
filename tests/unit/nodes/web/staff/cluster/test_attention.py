"""The waiting work that the Overview lists under Needs attention."""

from types import SimpleNamespace

import pytest
from google.protobuf.message_factory import GetMessageClass

from interbank.v1.settlement_pb2 import GetPositionsRequest, GetPositionsResponse
from nodes.rpc.calls import find_method
from nodes.web.staff.cluster.attention import find_tasks


@pytest.mark.parametrize(
    ("windows", "paths"),
    [([], []), ([3], ["/settlement/3"]), ([3, 3], ["/settlement/3"]), ([3, 4], ["/settlement#debts"])],
)
async def test_open_debts_lead_to_their_window_or_to_the_list_of_all(windows, paths):
    async def call(_console, request, _timeout_s):
        if isinstance(request, GetPositionsRequest):
            return GetPositionsResponse(
                open_debts=[{"window": it} for it in windows], open_debt_count=len(windows)
            )
        return GetMessageClass(find_method(type(request)).output_type)()

    async def pages(*arguments):
        yield await call(*arguments)

    console = SimpleNamespace(config=SimpleNamespace(banks=("HDFC", "SBI")), monitor=SimpleNamespace(nodes=[]))
    assert [task.path for task in await find_tasks(console, SimpleNamespace(call=call, pages=pages))] == paths
