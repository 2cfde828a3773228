"""The rules of a closed loop, such as a campus or a festival.

- Money enters and leaves in `batches`, or by `bank_transfers` that carry a member's `top_up` reference.
- Those transfers arrive on `statements`, each of which must continue the `real_account`.
- Balances return to their owners as `payouts`, in runs whose content `payout_plans` decides.
- The `reconciliation` compares what is held with what is owed, which `bank_debts` change.
- Cash that is missing from a drawer leaves it by `write_offs`, and `cash_marks` restore what a recovery forgets.
- `figures` defines sales, top-ups and members, and `short_references` are the six digits on a receipt.
"""
