"""Says whether a user can log in, and what an import of members does."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from interbank.money import format_money
from interbank.v1 import admin_pb2
from interbank.v1.proposal_pb2 import STEP_STATE_DECLINED, ProposalStep
from nodes.core.funding.batches import shorten

INVITED = "invited"
LINK_EXPIRED = "link expired"


def describe_status(listed: admin_pb2.User) -> str:
    """Return the status that the console and `cluster user ls` show."""
    if listed.is_disabled:
        return "disabled"
    if not listed.needs_password:
        return "enabled"
    if not listed.HasField("link_expires_at"):
        return "no password"
    return INVITED if listed.link_expires_at.ToDatetime(UTC) > datetime.now(UTC) else LINK_EXPIRED


class ImportSummary(NamedTuple):
    """What the proposer and the approver of an import read. Only ``groups`` contains personal data."""

    title: str
    details: list[tuple[str, str]]
    warnings: list[str]
    groups: dict[str, list[ProposalStep]]
    """The members by their action, with the smallest group first."""
    has_effect: bool


def describe_refusal(refusal: str) -> str:
    """Say why a new account is not opened, and where staff can correct that."""
    return f"Not opened, because {refusal}. On the user's page, you can open the account with another amount."


def describe_imported(member: admin_pb2.ImportedMember, verdict: admin_pb2.ImportVerdict) -> ProposalStep:
    """Return the step that shows one member of an import."""
    step = ProposalStep(action="Skip an existing member", account=f"{member.name}@{member.bank}")
    step.name, step.note = member.display_name, member.contact
    if verdict.error:
        step.action, step.state = "Leave out", STEP_STATE_DECLINED
    elif verdict.gets_contact:
        step.action = "Set the contact of an existing member"
        if verdict.is_mailed:
            step.action += ", and invite by mail"
    elif verdict.outcome == admin_pb2.IMPORT_OUTCOME_ADDED:
        step.action = "Add and invite by mail" if verdict.is_mailed else "Add without a link"
        step.amount_minor = member.opening_minor
        step.note += f" ({member.language})" if member.language else ""
    if verdict.account_refusal:
        step.action, step.state = "Add without an open account", STEP_STATE_DECLINED
        step.note = " · ".join(filter(None, [step.note, describe_refusal(verdict.account_refusal)]))
    step.action += ", with a shared address" if verdict.shares_address else ""
    return step


def summarize_import(
    members: Sequence[admin_pb2.ImportedMember], verdicts: Sequence[admin_pb2.ImportVerdict], currency: str
) -> ImportSummary:
    """Describe an import, given one verdict for each member."""
    pairs, groups = [*zip(members, verdicts, strict=True)], dict[str, list[ProposalStep]]()
    for step in (describe_imported(*pair) for pair in pairs):
        groups.setdefault(step.action, []).append(step)
    added = [member for member, verdict in pairs if verdict.outcome == admin_pb2.IMPORT_OUTCOME_ADDED]
    updated = [member.name for member, verdict in pairs if verdict.gets_contact]
    shared = [member.name for member, verdict in pairs if verdict.shares_address]
    mailed, total_minor = sum(it.is_mailed for it in verdicts), sum(member.opening_minor for member in added)
    total, details, warnings = format_money(total_minor, currency), [], []
    if unopened := [member.name for member, verdict in pairs if verdict.account_refusal]:
        total = f"up to {total}"
    title = f"Import {_count_members(len(added))}"
    if total_minor:
        title += f", and create {total}"
        details.append(("Opening balances", f"The opening balances create {total}, which can be spent at once."))
    if mailed:
        text = "Whoever reads mail to a member's address can use her account."
        details.append(("Invitations", f"An invitation is mailed to {_count_members(mailed)}. {text}"))
    if unmailed := len(added) - mailed:
        text = "Such a member cannot log in until staff create an activation link on her page."
        details.append(("Without a link", f"No invitation can be mailed to {_count_members(unmailed)}. {text}"))
    if updated:
        title += f", and change {len(updated):,} who {'exists' if len(updated) == 1 else 'exist'}"
        warnings.append(
            f"This sets the contact of existing members: {shorten(updated)}. An email address is a credential:"
            " whoever reads its mail can take over the account and its money. Check each address."
        )
    if skipped := [member.name for member, verdict in pairs if _is_skipped(verdict)]:
        warnings.append(
            f"This list overlaps the existing members in {len(skipped):,} of its {len(pairs):,} rows, which are"
            f" skipped, and create no money: {shorten(skipped)}."
        )
    if shared:
        warnings.append(
            f"These members would share an email address with another user: {shorten(shared)}. Whoever reads its"
            " mail can use all of those accounts."
        )
    if unopened:
        warnings.append(
            "The opening balances exceed the bank's ceiling, so these members would be added without an open"
            f" account: {shorten(unopened)}. Correct the file, or open their accounts with less afterwards."
        )
    ordered = dict(sorted(groups.items(), key=lambda group: len(group[1])))
    return ImportSummary(title, details, warnings, ordered, bool(added or updated))


def _is_skipped(verdict: admin_pb2.ImportVerdict) -> bool:
    return not (verdict.error or verdict.gets_contact or verdict.outcome == admin_pb2.IMPORT_OUTCOME_ADDED)


def _count_members(count: int) -> str:
    return f"{count:,} new {'member' if count == 1 else 'members'}"
