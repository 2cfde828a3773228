"""The roles of users, and the scopes of their API keys."""

from enum import IntEnum


class Role(IntEnum):
    """A user's role, which determines what the user may do. The values match interbank.v1.Role."""

    CUSTOMER = 1
    OPERATOR = 2
    AUDITOR = 3


class Scope(IntEnum):
    """A permission that can be granted to an API key. The values match interbank.v1.Scope."""

    READ = 1
    REQUESTS = 2
    REFUNDS = 3
    CHARGE = 4
    WEBHOOKS = 5
    PAY = 6
    TILL = 7
    PAIRING = 8
