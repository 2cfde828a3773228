"""Decides what an import does with each member of a list, and commits the members a page at a time.

    the user                                              outcome
    ----------------------------------------------------  -----------------------------------------
    does not exist                                        added and invited
    has another role, bank, balance, name or contact      refused, because she may be a namesake
    has no credential, and receives her first address     renewed, if the cluster can mail her
    has no credential, and an expired invitation          expired, or renewed on request
    has neither a credential nor an invitation            skipped, or renewed on request
    has the unused link of the same ``link_key``          repeated: the lost link is replaced
    exists                                                skipped

An existing member receives the email address or member number that she lacks, unless it was erased or she has
left. Her row may omit the opening balance. Each page is judged again in the query that commits it, so a repeat
pays no opening balance twice.

Only the operator's certificate receives links. One operator at a console must never hold a usable link, so a
member who is imported there and cannot be mailed has no link until staff create one on her page.
"""

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from interbank.sanitize import quote
from interbank.v1 import admin_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED
from nodes.common.clock import clock
from nodes.core.funding.batches import shorten
from nodes.core.list_limits import MEMBERS_MAX
from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser, new_user
from nodes.core.users.display_names import CONTACT_SEPARATOR, DisplayName, has_left, refuse_merchant_names
from nodes.core.users.enrolment import NAMES_MAX
from nodes.core.users.mail import Mail, MailKind, address_in, expiry_us, is_invited_by_mail
from nodes.core.users.merchants import MerchantNames
from nodes.core.users.registry import RegistryError, User, UserAccount
from nodes.gateway.access import Access
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import KEY_RULE, check_field, is_key, parse_amount, parse_name
from nodes.gateway.registry.idempotency import fingerprint_of
from nodes.gateway.services.credentials.activation import invite, load_contact
from nodes.gateway.services.proposals.action import after_first_commit
from nodes.gateway.services.users import codec, openings
from nodes.rpc.context import Caller
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.copy import pages

PAGE = 100
"""The members in one query, which bounds the delay of the payments that wait for it."""
_ACCOUNTS_PAGE = 200
_INVITING = pb.IMPORT_OUTCOME_ADDED, pb.IMPORT_OUTCOME_RENEWED, pb.IMPORT_OUTCOME_REPEATED

_Member = pb.ImportedMember
_Verdict = pb.ImportVerdict


class Importer:
    """One call's list of members. The constructor normalizes the request, or raises `RpcError`.

    If the list ``is_proposed``, it does no more to a member than her field ``proposed`` says.
    """

    def __init__(
        self,
        request: pb.ImportUsersRequest | pb.PreviewUserImportRequest,
        caller: Caller,
        engine: PaymentEngine,
        access: Access,
        *,
        is_proposed: bool = False,
    ) -> None:
        self._members, self._renew, self._engine, self._access = request.members, request.renew, engine, access
        self._caller, self._is_proposed = caller, is_proposed
        # Without pauses, each of the many events that make up a payment would wait for another page.
        self._query_page = engine.query_as("import")
        self._own_ledgers, self._owners, self._closed = set[str](), set[str](), set[str]()
        count, is_session = len(self._members), bool(caller.principal)
        check_field("members", 0 < count <= MEMBERS_MAX, f"must list between 1 and {MEMBERS_MAX:,} members")
        check_field("renew", not (is_session and request.renew), "requires the operator's certificate")
        for member in self._members:
            member.name = parse_name(member.name)
            member.display_name = codec.parse_display_name(member.display_name)
            member.contact = codec.parse_contact(member.contact)
            codec.parse_language(member.language)
            parse_amount("opening_minor", member.opening_minor)
            check_field("link_key", is_key(member.link_key), KEY_RULE)
            check_field("link_key", not (is_session and member.link_key), "requires the operator's certificate")
        is_distinct = len({member.name for member in self._members}) == count
        check_field("members", is_distinct, "must not contain the same name twice")
        access.registry.require_open()

    async def preview(self) -> list[_Verdict]:
        """Return what would happen to each member."""
        await self._ask_banks()
        verdicts = []
        for page in pages(self._members, PAGE):
            verdicts += await self._query_page(partial(self._preview_page, page))
        counts = Counter(map(_mailbox_of, self._members))
        for member, verdict in zip(self._members, verdicts, strict=True):
            if _sets_contact(verdict) and (mailbox := _mailbox_of(member)):
                verdict.shares_address |= counts[mailbox] > 1
        added = self._list_added(verdicts)
        accounts = [(member.name, member.bank, member.opening_minor) for member, _ in added]
        refusals = await openings.predict_refusals(accounts, self._engine, self._access.currency)
        for member, verdict in added:
            verdict.account_refusal = refusals.get(f"{member.name}@{member.bank}", "")
        return verdicts

    async def require_valid(self) -> list[_Verdict]:
        """Like `preview`, but raise `FailedPrecondition`, without any personal data, if a member is refused."""
        verdicts = await self.preview()
        if refused := [it.name for it, verdict in zip(self._members, verdicts, strict=True) if verdict.error]:
            raise FailedPrecondition(f"the rows of {shorten(refused)} have errors: preview the file again")
        return verdicts

    async def run(self, why: tuple[str, str]) -> list[_Verdict]:
        """Import the members, and return what has happened to each. ``why`` is the pair (actor, reason)."""
        await self._ask_banks()
        # Neighbouring names share the database's pages, so that each commit writes few of them.
        members = sorted(self._members, key=lambda member: member.name)
        first, *others = pages(members, PAGE)
        verdicts = await self._query_page(partial(self._commit, first, why))
        with after_first_commit():
            for page in others:
                verdicts += await self._query_page(partial(self._commit, page, why))
            by_name = {member.name: verdict for member, verdict in zip(members, verdicts, strict=True)}
            verdicts = [by_name[member.name] for member in self._members]
            if funded := [pair for pair in self._list_added(verdicts) if pair[0].opening_minor]:
                await self._access.opener.wait()
                for some in pages(funded, PAGE):
                    await self._engine.query(partial(_add_refusals, some))
        return verdicts

    def _list_added(self, verdicts: Sequence[_Verdict]) -> list[tuple[_Member, _Verdict]]:
        pairs = zip(self._members, verdicts, strict=True)
        return [(member, verdict) for member, verdict in pairs if verdict.outcome == pb.IMPORT_OUTCOME_ADDED]

    async def _ask_banks(self) -> None:
        """List the connected banks' accounts around the members' names.

        A bank that was told the new names could claim to have them, so each page follows a name that it knows.
        """
        names = sorted(member.name for member in self._members)

        async def find_start(bank: str, name: str, state: GatewayState) -> str:
            return await state.store.registry.find_holder_before(bank, name)

        async def read(connection: BankConnection) -> None:
            if (await connection.get_balances("nobody")).has_own_ledger:
                self._own_ledgers.add(connection.name)  # Its accounts are linked in advance for new users.
                return
            after = ""
            for _ in range(len(names) + NAMES_MAX // _ACCOUNTS_PAGE):
                if (index := bisect_right(names, after)) == len(names):
                    return
                after = max(after, await self._engine.query(partial(find_start, connection.name, names[index])))
                balances = (await connection.list_balances(after, _ACCOUNTS_PAGE)).balances
                self._owners.update(balance.account.partition("@")[0] for balance in balances)
                self._closed.update(it.account for it in balances if it.status == ACCOUNT_STATUS_CLOSED)
                if len(balances) < _ACCOUNTS_PAGE:
                    return
                after = balances[-1].account.partition("@")[0]

        await fan_out(self._engine.banks.sorted_connections(), read)

    async def _preview_page(self, page: Sequence[_Member], state: GatewayState) -> list[_Verdict]:
        verdicts, _ = await self._judge_page(page, state)
        addresses = [address_in(member.contact).lower() for member in page]
        holders = await state.store.registry.sample_holders({*addresses} - {""})
        for member, verdict, address in zip(page, verdicts, addresses, strict=True):
            if _sets_contact(verdict) and address:
                verdict.shares_address = bool(holders.get(address, set()) - {member.name})
        return verdicts

    async def _judge_page(
        self, page: Sequence[_Member], state: GatewayState
    ) -> tuple[list[_Verdict], dict[str, User]]:
        """Return the verdicts, and the users who exist."""
        reader, names, verdicts = state.store.registry, [member.name for member in page], []
        users, rows = await reader.load_users(names), await reader.load_display_rows(names)
        mails = await state.store.tables.mail.of_users(users)
        invitations = {mail.user: mail for mail in mails if mail.kind is MailKind.INVITATION}
        merchants = MerchantNames({user.name: user.merchant for user in await reader.read_merchants()})
        earlier = await state.store.users_with_history({*names} - users.keys(), state.last_sequence + 1)
        for member in page:
            try:
                self._check_account(member)
                if user := users.get(name := member.name):
                    row = rows.get(name, DisplayName(name, "", 0))
                    verdicts.append(self._judge_existing(member, user, row, invitations.get(name)))
                    continue
                if name in self._owners or name in earlier:
                    raise RegistryError(
                        f"{name} is the name of an earlier user, who has an account: choose another name"
                    )
                refuse_merchant_names({name: member.display_name} if member.display_name else {}, merchants)
                is_mailed = self._is_mailed(_create(member, ""), member.contact)
                verdicts.append(_Verdict(outcome=pb.IMPORT_OUTCOME_ADDED, is_mailed=is_mailed))
            except RegistryError as error:
                verdicts.append(_refuse(str(error)))
        return [*map(_limit_to_proposal, page, verdicts, strict=True)] if self._is_proposed else verdicts, users

    def _check_account(self, member: _Member) -> None:
        if member.bank not in (banks := self._access.registry.banks):
            raise RegistryError(f"the bank {quote(member.bank)} must be one of {', '.join(banks)}")
        if member.opening_minor and member.bank in self._own_ledgers:
            raise RegistryError(
                f"{member.bank} has its own ledger: leave out the amount, and fund the account there"
            )

    def _judge_existing(self, member: _Member, user: User, row: DisplayName, invitation: Mail | None) -> _Verdict:
        _require_same_person(member, user, row)
        has_gone = (
            not user.is_enabled
            or f"{user.name}@{member.bank}" in self._closed
            or has_left(user, self._access.registry.retired)
        )
        gets_contact = not (has_gone or row.is_contact_erased) and _split(row.contact) < _split(member.contact)
        gets_address = gets_contact and self._is_mailed(user, member.contact) and not address_in(row.contact)
        outcome = self._judge_link(member, user, invitation, gets_address=gets_address)
        is_mailed = outcome in _INVITING and self._is_mailed(user, member.contact if gets_contact else row.contact)
        version = row.contact_set_at_us if gets_contact else 0
        return _Verdict(outcome=outcome, gets_contact=gets_contact, is_mailed=is_mailed, contact_version=version)

    def _judge_link(
        self, member: _Member, user: User, invitation: Mail | None, *, gets_address: bool
    ) -> pb.ImportOutcome.ValueType:
        """Return whether an existing member is invited again."""
        if not user.is_enabled or user.password_digest or user.passkeys or user.identity:
            return pb.IMPORT_OUTCOME_SKIPPED
        if gets_address and not user.secured_at_us:
            return pb.IMPORT_OUTCOME_RENEWED
        if not user.activation:  # She may have been imported at the console, which creates no link.
            is_due = self._renew and not user.secured_at_us
            return pb.IMPORT_OUTCOME_RENEWED if is_due else pb.IMPORT_OUTCOME_SKIPPED
        now_us, is_mailed = clock.now_us(), is_invited_by_mail(user)
        if (expiry_us(invitation, user, now_us) if is_mailed else user.activation.expires_at_us) <= now_us:
            return pb.IMPORT_OUTCOME_RENEWED if self._renew else pb.IMPORT_OUTCOME_EXPIRED
        is_repeat = user.fingerprint and user.fingerprint.key == fingerprint_of(member.link_key, b"").key
        return pb.IMPORT_OUTCOME_REPEATED if is_repeat else pb.IMPORT_OUTCOME_SKIPPED

    def _is_mailed(self, user: User, contact: str) -> bool:
        return bool(self._access.registry.mail_address(user, contact))

    async def _commit(self, page: Sequence[_Member], why: tuple[str, str], state: GatewayState) -> list[_Verdict]:
        verdicts, users = await self._judge_page(page, state)
        caller, registry, changed = self._caller, self._access.registry, list[tuple[User | None, User]]()
        names, contacts, languages = {}, {}, {}
        for member, verdict in zip(page, verdicts, strict=True):
            if verdict.outcome not in _INVITING and not verdict.gets_contact:
                continue
            old = users.get(member.name)
            new = old or _create(member, why[0])
            if not old:
                names[member.name], languages[member.name] = member.display_name, member.language
            if _sets_contact(verdict):
                contacts[member.name] = member.contact
            if verdict.is_mailed:
                contact = contacts.get(member.name) or await load_contact(member.name, state)
                new, _ = invite(new, caller, registry, contact)
            elif verdict.outcome in _INVITING and member.link_key:
                new, link = invite(new, caller, registry, "")
                new = replace(new, fingerprint=fingerprint_of(member.link_key, member.name.encode()))
                verdict.link.CopyFrom(link)
            changed.append((old, new))
        if changed:
            self._access.authenticator.require_current(caller)
            await registry.commit_users(
                state, caller, why, changed, {}, display_names=names, contacts=contacts, languages=languages
            )
            await self._access.opener.count(state)
        return verdicts


def mark_forestalled(members: Sequence[_Member], verdicts: Sequence[_Verdict]) -> None:
    """Report the members whom a proposal was to add, and whom another import added while both were running."""
    for member, verdict in zip(members, verdicts, strict=True):
        if member.proposed.outcome == pb.IMPORT_OUTCOME_ADDED != verdict.outcome:
            verdict.CopyFrom(_refuse(f"{member.name} has been added since the proposal"))


async def explain_refusal(member: _Member, state: GatewayState) -> str:
    """Return why a bank has refused to open a member's account with the row's balance, or an empty string."""
    return await openings.explain_refusal(member.name, UserAccount(member.bank, member.opening_minor), state)


async def _add_refusals(added: Sequence[tuple[_Member, _Verdict]], state: GatewayState) -> None:
    pending = await state.store.registry.load_pending([member.name for member, _ in added])
    for member, verdict in added:
        if member.name in pending:
            verdict.account_refusal = await explain_refusal(member, state)


def _mailbox_of(member: _Member) -> str:
    """Return a member's address without any +tag, with which one mailbox could pose as many. It may be empty."""
    return re.sub(r"\+[^@]*", "", address_in(member.contact).lower())


def _create(member: _Member, actor: str) -> User:
    return new_user(DeclaredUser(member.name, Role.CUSTOMER, "", {member.bank: member.opening_minor}), "", actor)


def _limit_to_proposal(member: _Member, verdict: _Verdict) -> _Verdict:
    # An address is a credential, so an existing member gets only one of which the approver was warned.
    # She gets it only once, or finishing an interrupted import would restore one that was removed since.
    is_approved = member.proposed.gets_contact and member.proposed.contact_version == verdict.contact_version
    if member.proposed.error or (verdict.gets_contact and not is_approved):
        return _refuse(f"{member.name} has been added or changed since the proposal")
    return verdict


def _refuse(error: str) -> _Verdict:
    return _Verdict(outcome=pb.IMPORT_OUTCOME_REFUSED, error=error)


def _sets_contact(verdict: _Verdict) -> bool:
    return verdict.gets_contact or verdict.outcome == pb.IMPORT_OUTCOME_ADDED


def _split(contact: str) -> set[str]:
    return set(contact.casefold().split(CONTACT_SEPARATOR)) - {""}


def _require_same_person(member: _Member, user: User, row: DisplayName) -> None:
    """Raise `RegistryError` if a row contradicts the user. Its message has personal data, so do not log it."""
    name, account = user.name, user.account_at(member.bank)
    if user.role != Role.CUSTOMER or not account or member.opening_minor not in (0, account.opening_minor):
        raise RegistryError(
            f"{name} already exists with another role, bank or opening balance: if this is the same person, give"
            " her bank and no opening balance; otherwise, choose another name"
        )
    stored, given = _split(row.contact), _split(member.contact)
    if member.display_name and row.text not in ("", member.display_name):
        difference = f"display name {row.text!r}, not {member.display_name!r}"
    elif not (stored <= given or given <= stored):
        difference = f"contact {row.contact!r}, not {member.contact!r}"
    else:
        return
    raise RegistryError(
        f"{name} already exists with the {difference}: if this is another person, choose another name; if it is a"
        f" correction, make it on the member's page, or with `cluster user set {name}` and `cluster user invite"
        f" {name}`"
    )
