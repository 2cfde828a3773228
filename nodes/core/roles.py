"""The roles of users."""

from enum import IntEnum


class Role(IntEnum):
    """What a user may do. The values are those of interbank.v1.Role."""

    CUSTOMER = 1
    OPERATOR = 2
    AUDITOR = 3
