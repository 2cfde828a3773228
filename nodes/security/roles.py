"""The roles of users. A bank needs only these, and starts faster without the schema of users.json."""

from enum import IntEnum


class Role(IntEnum):
    """What a user may do. The values are those of interbank.v1.Role."""

    CUSTOMER = 1
    OPERATOR = 2
    AUDITOR = 3
