"""The registry of users and banks (`nodes.core.users.registry`) in a running gateway.

`live` commits changes to the registry, and `queries` runs those of an operator. The other modules act on its
contents: `bank_dialer` connects to the admitted banks, `opening` opens the accounts, and `limits` configures the
payment limits.

`idempotency` recognizes a repeated request to change a user, and `tills` restricts the keys of a stall's tills.
`directory` finds accounts, `payees` tells a payer who owns one, and `people` finds users for staff.
"""
