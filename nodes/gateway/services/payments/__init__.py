"""Payments, refunds and authorizations, and the tools with which other subjects order and find transactions.

- Ordering: `service` and `files` serve clients, `submitter` orders any other transaction for the caller,
  `operator_orders` validates those of operators, and `expiry` starts those that fall due.
- Finding: `lookup` finds one transaction, `history` lists a user's, and `search` and `sale_search` search them.
- Showing: `views` builds the callers' messages with `codec` and `request_codec`, and `balances` asks the banks.
"""
