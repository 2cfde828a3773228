"""The shell's commands `approve`, `request` and `mandate`. `commands` handles `charge` like a refund.

`approve` needs neither an idempotency key nor a record of unfinished lines, because a payment request can be paid
only once. It approves a request only if a person has confirmed it, or if the line itself states the request's
terms. The next line of a script is never read as a confirmation.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

import click

from interbank import Checkout, ClientError, Event, MandateTerms, PaymentRequestView, new_payment_id
from interbank.money import format_money
from interbank.sanitize import quote
from interbank.typed_amounts import read_amount
from nodes.common.errors import CommandError
from nodes.common.local_time import format_local
from orchestrator.output.console import render_table
from orchestrator.output.errors import DECLINED, OK
from orchestrator.output.mandates import describe_terms, render_mandates
from orchestrator.shell import parser
from orchestrator.shell.rendering import Output, json_fields, render_history, render_transaction
from orchestrator.shell.session import ShellSession

_CLOSED = {
    "paid": "this request has been paid by somebody else",
    "cancelled": "the merchant has cancelled this request; ask for a new link",
    "expired": "this request has expired; ask the merchant for a new link",
}
_UNKNOWN = "The outcome is unknown. Run the same line again: a request is never paid twice."


class ApprovalUnknown(CommandError):
    """An approval may have committed, or may still commit."""


# The payer


def approve(
    session: ShellSession, command: parser.Approve, prompt: Callable[[str], str] | None
) -> tuple[Output, int]:
    """Approve a payment request, and return the output and the exit code.

    ``prompt`` asks the user for confirmation, and is None in a script. Raises `ApprovalUnknown` if the outcome of
    the approval is not known.
    """
    asked = session.query(lambda client: client.checkout(command.link, as_payer=True))
    if asked.payment is not None:
        if asked.payment.outcome == "pending":
            raise ApprovalUnknown(f"your earlier approval is still in flight. {_UNKNOWN}")
        output = render_transaction(asked.payment)
        lines = [*output.lines, "You had approved this request before. Nothing new was paid."]
        return Output(lines, output.fields | {"is_repeat": True}), OK
    if asked.status != "open":
        raise CommandError(_CLOSED.get(asked.status, "this request is no longer open"))
    if asked.is_for_another_payer:
        raise CommandError(f"this request is for a different payer, not {session.user}")
    account = f"{session.user}@{command.from_bank}"
    click.echo("\n".join(_describe_checkout(asked, account)), err=True)
    if not _is_confirmed(asked, command, prompt):
        return Output(["Not approved. Nothing was paid."], {"payment": None}), OK
    key, grants_mandate = new_payment_id(), asked.mandate is not None
    password = session.ask_password_again() if grants_mandate else ""
    try:
        result = session.retry(
            lambda client: client.approve(
                command.link, account, grants_mandate=grants_mandate, password=password, idempotency_key=key
            )
        )
    except KeyboardInterrupt, SystemExit:
        with suppress(OSError):  # after SIGHUP there is no terminal
            click.echo(_UNKNOWN, err=True)
        raise
    except ClientError as error:
        if error.may_have_moved:
            raise ApprovalUnknown(f"{error.message}. {_UNKNOWN}") from error
        raise CommandError(error.message) from error
    output = render_transaction(result)
    return Output(
        output.lines, output.fields | {"is_repeat": False}
    ), OK if result.outcome == "committed" else DECLINED


def _is_confirmed(asked: Checkout, command: parser.Approve, prompt: Callable[[str], str] | None) -> bool:
    """Return the answer. Raises `CommandError` if the line must answer, but accepts something else."""
    amount = format_money(asked.amount_minor, asked.currency)
    if prompt is not None and not command.is_answered:
        parts = [f"{'reserve' if asked.capture == 'manual' else 'pay'} {amount}"] if asked.amount_minor else []
        question = " and ".join(parts + (["grant this mandate"] if asked.mandate else []))
        return prompt(f"{question[0].upper()}{question[1:]}? Type yes: ").lower() == "yes"
    accepted = 0 if command.accepted is None else _parse_amount("accept", command.accepted, asked.currency)
    if (accepted, command.grants_mandate) == (asked.amount_minor, asked.mandate is not None):
        return True
    words = [f"accept {asked.amount}"] * bool(asked.amount_minor) + ["--mandate"] * bool(asked.mandate)
    why = (
        "the request does not match what this line accepts"
        if command.is_answered
        else "a script cannot be asked for confirmation"
    )
    raise CommandError(f"not approved, because {why}; to approve it, end the line with `{' '.join(words)}`")


def _describe_checkout(asked: Checkout, account: str) -> list[str]:
    """Return what a payer must know. The merchant's own words come before the facts, and cannot pass for them."""
    amount = format_money(asked.amount_minor, asked.currency)
    now = f"{amount} is reserved for 7 days, for the merchant to take" if asked.capture == "manual" else amount
    rows = [
        ("Merchant", f"{asked.merchant_name} ({asked.payee_account})"),
        ("For", f'"{asked.description}"' if asked.description else "(no description)"),
        ("From", account),
        ("Now", now if asked.amount_minor else "nothing"),
    ]
    if asked.mandate:
        terms = describe_terms(asked.mandate, asked.currency)
        rows.append(("Mandate", f"The merchant may take more later, without asking you again: {terms}."))
    return render_table(rows)


def review_mandates(session: ShellSession, prompt: Callable[[str], str] | None) -> None:
    """List the user's mandates that are still active after a password change, and offer to revoke each one."""
    mandates = session.query(lambda client: list(client.mandates()))
    for mandate in mandates:
        if mandate.status != "active" or mandate.payer_account.partition("@")[0] != session.user:
            continue
        notice = "This mandate is still active. Revoke it if you do not recognize it:"
        click.echo("\n".join(["", notice, *render_mandates([mandate])]), err=True)
        if prompt is None:
            click.echo(f"To revoke it: mandate revoke {mandate.mandate_id}", err=True)
        elif prompt("Revoke this mandate? Type yes: ").lower() == "yes":
            revoked = run_checkout_command(session, parser.RevokeMandate(mandate.mandate_id))
            click.echo("\n".join(revoked.lines), err=True)


# Requests and mandates


def run_checkout_command(session: ShellSession, command: parser.CheckoutCommand) -> Output:
    """Run `request` or `mandate`, and return its result. Raises `CommandError` and `ClientError`."""
    match command:
        case parser.CreateRequest():
            return _render_request(_create_request(session, command))
        case parser.ShowRequest(key, user):
            return _render_request(session.query(lambda client: client.payment_request(key, user)))
        case parser.CancelRequest(key):
            request = session.retry(lambda client: client.cancel_payment_request(key))
            if request.status == "paid":
                raise CommandError(f"{quote(key)} was not cancelled: {request.payer_account} has approved it")
            return _render_request(request)
        case parser.ListRequests(status, count, user):
            requests = session.query(
                lambda client: list(islice(client.payment_requests(user, status=status), count + 1))
            )
            return _render_requests(requests[:count], has_more=len(requests) > count)
        case parser.ListMandates(user):
            mandates = session.query(lambda client: list(client.mandates(user)))
            return Output(render_mandates(mandates), {"mandates": [*map(json_fields, mandates)]})
        case parser.RevokeMandate(mandate_id):
            mandate = session.retry(lambda client: client.revoke_mandate(mandate_id))
            effect = f"{mandate.payee_account} can no longer charge {mandate.payer_account} under it"
            return Output([f"The mandate is {mandate.status}: {effect}."], {"mandate": json_fields(mandate)})


def _create_request(session: ShellSession, command: parser.CreateRequest) -> PaymentRequestView:
    currency, terms = session.currency, None
    if mandate := command.mandate:
        terms = MandateTerms(
            per_period_minor=_parse_amount("mandate", mandate.per_period, currency),
            per_charge_minor=_parse_amount("each", mandate.per_charge, currency),
            period=mandate.period,
            ends_at=mandate.ends_at,
        )
    amount_minor = None if command.amount is None else _parse_amount("amount", command.amount, currency)
    key = command.key or new_payment_id()  # so that every attempt has the same
    return session.retry(
        lambda client: client.create_payment_request(
            f"{session.user}@{command.bank}",
            currency=currency,
            amount_minor=amount_minor,
            idempotency_key=key,
            description=command.description,
            end_to_end_id=command.end_to_end_id,
            expires_in=command.duration,
            capture="manual" if command.is_manual_capture else "automatic",
            payer=command.payer,
            mandate=terms,
        )
    )


def _parse_amount(option: str, text: str, currency: str) -> int:
    try:
        return read_amount(text, currency)
    except ValueError as error:
        raise CommandError(f"{option}: {error}") from error


def _render_request(request: PaymentRequestView) -> Output:
    rows = [
        ("Request", request.transaction_id),
        ("Key", request.idempotency_key or request.request_id),
        ("Status", _describe_status(request)),
        ("Amount", f"{_describe_amount(request)} to {request.payee_account}"),
        ("For", request.description),
        ("Terms", describe_terms(request.mandate, request.currency) if request.mandate else ""),
        ("Payer", request.payer),
        ("Payment", request.payment_transaction_id),
        ("Mandate", request.mandate_id),
    ]
    link = [request.url] if request.status == "open" else []  # outside the table, whose cells may wrap
    replay = (
        ["No new request was created, because this request already exists with the same idempotency key."]
        if request.replayed
        else []
    )
    lines = render_table([row for row in rows if row[1]]) + replay + link
    return Output(lines, {"payment_request": json_fields(request)})


def _render_requests(requests: Sequence[PaymentRequestView], *, has_more: bool) -> Output:
    rows = [
        (
            format_local(each.created_at),
            each.transaction_id,
            _describe_amount(each),
            _describe_status(each),
            each.description,
        )
        for each in requests
    ]
    lines = render_table([("TIME", "ID", "AMOUNT", "STATUS", "FOR"), *rows]) if rows else ["No requests."]
    more = ["There are older requests: use `request ls -n COUNT` to show more."] if has_more else []
    return Output(lines + more, {"payment_requests": [*map(json_fields, requests)]})


def _describe_amount(request: PaymentRequestView) -> str:
    parts = [format_money(request.amount_minor, request.currency)] if request.amount_minor else []
    return " and ".join(parts + (["a mandate"] if request.mandate else []))


def _describe_status(request: PaymentRequestView) -> str:
    if request.status == "open":
        return f"open until {format_local(request.expires_at)}"
    if request.status != "paid":
        return request.status
    done = "authorized" if request.capture == "manual" else "paid" if request.amount_minor else "granted"
    parts = [f"{done} by {request.payer_account}"]
    if request.payment_state in ("voided", "expired"):
        parts.append(request.payment_state)
    amounts = {
        "captured": request.captured_minor * (request.capture == "manual"),
        "refunded": request.refunded_minor,
    }
    parts += [f"{format_money(minor, request.currency)} {name}" for name, minor in amounts.items() if minor]
    return ", ".join(parts)


# Events


def render_event(user: str, event: Event) -> Output:
    """Render an event for `watch`.

    One approval causes up to three events: for the request, the payment and the mandate. Only the payment's event
    is rendered as a payment.
    """
    if request := event.payment_request:
        fields = {"payment_request": json_fields(request)}
        cells = request.transaction_id, f"request for {_describe_amount(request)}: {_describe_status(request)}"
        description = request.description
    elif mandate := event.mandate:
        fields = {"mandate": json_fields(mandate)}
        parties = f"from {mandate.payer_account} to {mandate.payee_account}"
        cells = mandate.mandate_id, f"mandate {parties}: {'revoked' if mandate.revoked_at else 'granted'}"
        description = mandate.description
    else:
        output = render_history(user, [event.payment])
        return output._replace(fields=output.fields | {"type": event.type})
    at = format_local(event.payment.decided_at or event.payment.created_at)
    return Output(render_table([(at, *cells, description)]), {"payments": [], "type": event.type, **fields})
