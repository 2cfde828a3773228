"""The most rows in the lists that staff bring. A command sends a long list in parts, and a page sends it whole."""

MEMBERS_MAX = 10_000
"""The members in one call, and therefore in one upload."""
LEAVERS_MAX = 10_000
FUNDING_ROWS_MAX = 20_000
"""The deposits or withdrawals in one upload."""
COMMAND_ROWS_MAX = 100_000
"""The members, deposits or withdrawals in the file of a command, and the rows of any batch."""
