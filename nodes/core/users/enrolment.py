"""Enrolment, with which a bank adds its own customers to the registry (`nodes.core.users.registry`).

The bank can remove a customer and later enrol them again. The customer's name and bank never change, and their
OpenID Connect subject changes only through `relink`.

User names are global, and a bank debits the account that matches the user name in a token. Because a bank controls
its own login provider, it can log in as any customer that it has enrolled. The name of such a customer must
therefore give no access to anything at another bank. Three rules ensure this:

- A name cannot be enrolled if it has ever belonged to a user, or has appeared in a transaction at another bank.
- The registry lists an enrolled name only at the enrolling bank, so the coordinator declines every transaction
  that uses the name at another bank (`nodes.core.listed_accounts`).
- The customer's tokens identify the enrolling bank, and other banks reject them (`nodes.core.consent`).
"""

from collections.abc import Iterable
from hashlib import sha256

from msgspec.structs import replace

from nodes.core.listed_accounts import is_at_other_bank
from nodes.core.models import Transaction
from nodes.core.roles import Role
from nodes.core.users.registry import ProviderIdentity, RegistryError, User, UserAccount, is_relinked

BATCH_MAX = 100
"""The maximum number of customers in one change to the registry."""
NAMES_MAX = 100_000
"""The maximum number of names that one bank can enrol, including the names of customers that it has removed."""


def enrol(name: str, identity: ProviderIdentity, known: User | None) -> User:
    """Return the user record for enrolling ``name`` as a customer of the bank ``identity.provider``.

    ``known`` is the existing user with that name, if there is one. Raises `RegistryError` if the name is taken, or
    was enrolled with a different subject or claim. The issuer may differ from the stored issuer, because only the
    cluster's operator can change a bank's issuer.
    """
    bank = identity.provider
    if known is None:
        digest = sha256(f"{bank} {name} {identity.subject}".encode()).hexdigest()[:16]
        account = UserAccount(bank, opened_by=f"bank-{bank.lower()}")
        return User(name, Role.CUSTOMER, "", digest, accounts=(account,), identity=identity)
    if known.identity is None or known.enrolled_by != bank:
        raise name_taken(name)
    if is_relinked(known.identity, identity):
        raise RegistryError(
            f"{name} was enrolled with another subject or under another claim: if this is the same person,"
            " use `cluster customer relink`; otherwise, choose another name"
        )
    return replace(known, identity=identity, is_unenrolled=False)


def relink(user: User, old_subject: str, identity: ProviderIdentity) -> User:
    """Return the record of a bank's customer, linked to a new identity at the same bank's provider.

    A customer who is removed or disabled remains so. Storing the change invalidates all of the customer's
    credentials. Raises `RegistryError` if the current subject is not ``old_subject``, or if the user is an enabled
    merchant.
    """
    assert user.identity is not None
    assert user.enrolled_by == identity.provider
    if user.identity == identity:
        return user
    if user.identity.subject != old_subject:
        raise RegistryError(
            f"{user.name} does not have the old subject that you specified: run `cluster customer ls` to see the"
            " current subject"
        )
    # A merchant can charge the customers of other banks. An operator granted that right to a particular person, so
    # the bank alone must not be able to pass it to someone else.
    if user.merchant and not user.is_disabled:
        raise RegistryError(
            f"{user.name} is a merchant, and can be relinked only while disabled: ask the cluster's operator to"
            " disable the user, then relink the user and ask the operator to enable the user again"
        )
    return replace(user, identity=identity, passkeys=())


def name_taken(name: str) -> RegistryError:
    """Return the error for a name that is not available. The message does not reveal who has the name."""
    return RegistryError(f"the name {name} is taken, or was used in the past: choose another name")


def is_used_elsewhere(name: str, bank: str, transactions: Iterable[Transaction]) -> bool:
    """Return whether the history of a name that belongs to no user prevents ``bank`` from enrolling it.

    The name can be enrolled only if it has never initiated a transaction, and has appeared only as an account at
    ``bank``.
    """
    return any(
        transaction.initiator == name or is_at_other_bank(name, bank, transaction) for transaction in transactions
    )
