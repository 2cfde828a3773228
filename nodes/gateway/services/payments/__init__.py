"""Payments, refunds and authorizations, and the tools with which other subjects order and find transactions.

- Ordering: `service` and `files` serve clients, `submitter` orders any other transaction for the caller,
  `operator_orders` validates those of operators, and `expiry` starts those that fall due. `attempts` derives the
  payment IDs of an order that may be tried again.
- Finding: `lookup` finds one transaction, `history` lists a user's, and `search` and `sale_search` search them.
  `committed` finds the transactions of certain kinds.
- Showing: `views` builds the callers' messages with `codec` and `request_codec`, and `balances` asks the banks.
"""
