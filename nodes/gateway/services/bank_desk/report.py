"""A bank's part of a settlement window."""

from interbank.v1 import member_bank_pb2 as pb
from nodes.core.totals import Flow
from nodes.gateway.batch import GatewayState
from nodes.gateway.services.payments.codec import memo_of
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.settlement.debts import find_obstacle, read_settlements
from nodes.gateway.services.settlement.rebilling import find_rebilled
from nodes.wire.codec import timestamp_to_proto


async def read_report(bank: str, number: int, state: GatewayState) -> pb.GetBankReportResponse:
    """Return the report of a window, or of the open window if ``number`` is 0. Raises `NotFound`.

    The report omits the window's own state, which would reveal whether other banks have settled their debts.
    """
    window, nothing = await find_window(state, number), Flow("")
    sent = window.flows.get(bank, {})
    received = {other: flows[bank] for other, flows in window.flows.items() if bank in flows}
    within = sent.get(bank, nothing)
    report = pb.GetBankReportResponse(
        window=window.number,
        opened_at=timestamp_to_proto(window.opened_at_us) if window.opened_at_us else None,
        closed_at=timestamp_to_proto(window.closed_at_us) if window.closed_at_us else None,
        is_recovered=window.is_recovered,
        within_count=within.count,
        within_minor=str(within.gross_minor),
        items_page_token=str(window.until + 1),
    )
    debts = [debt for debt in state.windows.settled_debts(window) if bank in debt.banks]
    references = {debt.banks: "" for debt in debts}
    for debt, decision in (await read_settlements(state, debts)).items():
        references[debt.banks] = memo_of(decision.transaction)
    unpaid, rebilled = state.windows.unpaid.get(window.number, {}), await find_rebilled(state, window)
    for other in sorted((sent.keys() | received.keys()) - {bank}):
        outgoing, incoming = sent.get(other, nothing), received.get(other, nothing)
        pair = frozenset((bank, other))
        report.counterparties.add(
            other_bank=other,
            out_count=outgoing.count,
            out_minor=str(outgoing.gross_minor),
            in_count=incoming.count,
            in_minor=str(incoming.gross_minor),
            net_minor=str(incoming.gross_minor - outgoing.gross_minor),
            is_settled=pair in references,
            reference=references.get(pair, ""),
            obstacle=find_obstacle(state.windows, unpaid[pair]) if pair in unpaid else "",
            is_rebilled=pair in rebilled,
        )
    return report
