"""The rules for money that enters and leaves the accounts, which any cluster needs.

- An operator deposits and withdraws in `batches`, and a member marks a bank transfer with a `top_up` reference.
- `sepa` says what a real bank accepts.
- `payout_ids` and `write_offs` reserve the payment IDs with which the closed loop orders its own transactions.
"""
