"""Words the signature of a reconciliation: what still prevents it, who has made it, and what has changed since."""

from typing import NamedTuple

from interbank.v1 import reconciliation_pb2 as pb
from nodes.presentation.reconciliation import Report

CHANGED = (
    "The records of this period have changed since it was signed. The signed figures stay as they are, and the"
    " change is included in the next period that is not signed."
)
LATER_SIGNED = "A later period is already signed, and its figures include this one, which needs no signature."
NOT_COMPARED = "The bank's records cannot be read at the moment, so any change since the signature is not shown."


class Obstacle(NamedTuple):
    """Something that is missing before a signature. The signer may decide to leave one that ``may_remain``."""

    name: str
    text: str
    may_remain: bool = False


class Change(NamedTuple):
    """An amount that the present records put differently from the signature."""

    name: str
    label: str
    signed_minor: int
    present_minor: int


def list_obstacles(figures: pb.GetReconciliationResponse) -> list[Obstacle]:
    """Return what prevents signing a closed window."""
    return [_describe_obstacle(obstacle, figures.last_date) for obstacle in figures.obstacles]


def _describe_obstacle(obstacle: pb.SigningObstacle, last_date: str) -> Obstacle:
    count = obstacle.count
    if obstacle.kind == pb.SIGNING_OBSTACLE_KIND_LATER_WINDOW_SIGNED:
        return Obstacle("later_signed", LATER_SIGNED)
    if obstacle.kind == pb.SIGNING_OBSTACLE_KIND_MISSING_STATEMENTS:
        return Obstacle("statements", f"Days are missing: upload the statements up to {last_date} under Top-ups.")
    if obstacle.kind == pb.SIGNING_OBSTACLE_KIND_UNRESOLVED_GAPS:
        gaps = "1 gap between statements is" if count == 1 else f"{count:,} gaps between statements are"
        return Obstacle("gaps", f"{gaps} unresolved: upload the skipped days under Top-ups.", may_remain=True)
    if obstacle.kind == pb.SIGNING_OBSTACLE_KIND_UNRESOLVED_TRANSFERS:
        transfers = "1 bank transfer is" if count == 1 else f"{count:,} bank transfers are"
        text = f"{transfers} unresolved: assign or dismiss those up to {last_date} under Top-ups."
        return Obstacle("transfers", text, may_remain=True)
    if obstacle.kind == pb.SIGNING_OBSTACLE_KIND_UNMARKED_SETTLEMENTS:
        debits = "1 debit has" if count == 1 else f"{count:,} debits each have"
        text = (
            f"{debits} exactly the amount of a debt to another bank. If such a debit has paid that debt, mark it"
            ' as a settlement under "Money out of the bank account", or the amount counts twice.'
        )
        return Obstacle("settlements", text, may_remain=True)
    return Obstacle("audit", "The two ways to the surplus do not agree: ask the administrator for an audit.")


def describe_signature(signature: pb.ReconciliationSignature) -> str:
    """Return a sentence that says who has signed, and when."""
    accepted = f", and accepted by {signature.accepted_by}" if signature.accepted_by else ""
    return f"Signed by {signature.signed_by} on {signature.date}{accepted}."


def list_changes(report: Report) -> list[Change]:
    """Return the lines that have changed since the signature, and then the surplus, or else nothing."""
    if not report.figures.HasField("present"):
        return []
    present = Report(report.figures.present, report.period)
    signed_minor, present_minor = report.amounts_minor, present.amounts_minor
    changes = [
        Change(name, wording.label, signed_minor[name], present_minor[name])
        for name, wording in report.wordings.items()
        if signed_minor[name] != present_minor[name]
    ]
    surplus = Change("surplus", "Held less owed", report.figures.surplus_minor, present.figures.surplus_minor)
    return [*changes, surplus]


def signing_to_json(report: Report) -> dict[str, object]:
    """Return the signature or else the obstacles, and the present amounts of whatever has changed."""
    figures, signature = report.figures, None
    if figures.HasField("signature"):
        signature = {name: getattr(figures.signature, name) for name in ("signed_by", "accepted_by", "date")}
    changed_minor = {change.name: change.present_minor for change in list_changes(report)}
    return {
        "signature": signature,
        "obstacles": [obstacle.name for obstacle in list_obstacles(figures)],
        "changed_to_minor": None if figures.is_comparison_unavailable else changed_minor,
    }
