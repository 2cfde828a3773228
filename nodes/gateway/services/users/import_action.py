"""The operator's action that imports a list of members (`nodes.gateway.services.users.importing`)."""

from collections.abc import Sequence
from copy import deepcopy
from functools import partial

from interbank.v1 import admin_pb2 as pb
from interbank.v1.proposal_pb2 import STEP_STATE_DECLINED, STEP_STATE_DONE, STEP_STATE_LEFT, ProposalStep
from nodes.core.funding.batches import shorten
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_reason
from nodes.gateway.services.proposals.action import DONE, Action, Description, Outcome, Scope, reauthenticate, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.users.importing import PAGE, Importer, explain_refusal
from nodes.gateway.services.users.premises import mail_premise
from nodes.presentation.users import describe_imported, summarize_import
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.copy import pages


async def _describe(request: pb.ImportUsersRequest, scope: Scope) -> Description:
    importer = Importer(request, scope.call.authenticated_caller, scope.engine, scope.access)
    return await _describe_plan(request, await importer.require_valid(), scope)


async def _describe_rest(request: pb.ImportUsersRequest, scope: Scope) -> Description:
    importer = Importer(request, scope.call.authenticated_caller, scope.engine, scope.access, is_proposed=True)
    return await _describe_plan(request, await importer.preview(), scope)


async def _describe_plan(
    request: pb.ImportUsersRequest, verdicts: Sequence[pb.ImportVerdict], scope: Scope
) -> Description:
    """Store the verdicts in the request, which then does no more than they say, and describe them."""
    for member, verdict in zip(request.members, verdicts, strict=True):
        member.proposed.CopyFrom(verdict)
    summary = summarize_import(request.members, verdicts, scope.access.currency)
    if not summary.has_effect:
        raise FailedPrecondition("all members in this file already exist, so there is nothing to import")
    details = [*summary.details, ("Reason", parse_reason(request.reason)), *warn(*summary.warnings)]
    others = [it for it in (await scope.list_proposed()).values() if isinstance(it, pb.ImportUsersRequest)]
    if shared := sorted(_list_new(request) & set().union(*map(_list_new, others))):
        details += warn(
            f"Another proposal also adds {len(shared):,} of these members: {shorten(shared)}. Only the list that"
            " is accepted first adds them, and creates their opening balances."
        )
    return Description(summary.title, details)


def _list_new(request: pb.ImportUsersRequest) -> set[str]:
    return {member.name for member in request.members if member.proposed.outcome == pb.IMPORT_OUTCOME_ADDED}


async def _read_premises(_: pb.ImportUsersRequest, __: PaymentEngine, access: Access) -> Premises:
    return mail_premise(access)  # Each row contains what the approver was told about its member.


async def _list_steps(request: pb.ImportUsersRequest, engine: PaymentEngine, _: int) -> list[ProposalStep]:
    async def read(page: Sequence[pb.ImportedMember], state: GatewayState) -> list[ProposalStep]:
        names, steps = [member.name for member in page], []
        users, rows = (
            await state.store.registry.load_users(names),
            await state.store.registry.load_display_rows(names),
        )
        pending = await state.store.registry.load_pending(names)
        for member in page:
            verdict = deepcopy(member.proposed)
            if verdict.outcome == pb.IMPORT_OUTCOME_ADDED and (user := users.get(member.name)):
                # The bank's answer replaces the prediction. Staff may since have chosen another balance.
                account = user.account_at(member.bank)
                is_open = member.name not in pending and account and account.opening_minor == member.opening_minor
                verdict.account_refusal = "" if is_open else await explain_refusal(member, state)
            steps.append(step := describe_imported(member, verdict))
            if member.proposed.gets_contact or member.proposed.outcome == pb.IMPORT_OUTCOME_ADDED:
                contact = rows[member.name].contact if member.name in rows else ""
                is_done = member.name in users and contact == member.contact
                ended = STEP_STATE_DECLINED if verdict.account_refusal else STEP_STATE_DONE
                step.state = ended if is_done else STEP_STATE_LEFT
        return steps

    return [step for page in pages(request.members, PAGE) for step in await engine.query(partial(read, page))]


def _judge(response: pb.ImportUsersResponse) -> Outcome:
    if refused := sum(bool(verdict.error) for verdict in response.verdicts):
        return DONE[0], f"{refused:,} of the rows no longer applied, and were left out: preview the file again"
    return DONE


IMPORT_USERS = Action(
    pb.ImportUsersRequest,
    subject=lambda _: "a list of new members",
    describe=_describe,
    restate=_describe_rest,
    premises=_read_premises,
    effect=lambda request: frozenset(member.name for member in request.members),
    outdates_proposals=lambda _: False,
    admit=lambda request, scope: reauthenticate(request, scope, is_needed=True),
    judge=_judge,
    list_steps=_list_steps,
)
