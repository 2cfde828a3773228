"""The rules of a closed loop, such as a campus or a festival.

- Money enters by `bank_transfers` that carry a member's top-up reference.
- Those transfers arrive on `statements`, each of which must continue the `real_account`.
- Balances return to their owners as `payouts`, in runs whose content `payout_plans` decides.
- The `reconciliation` compares what is held with what is owed, which `bank_debts` change.
- `cash_marks` restore what a recovery forgets about a cashier's drawer.

The closed loop builds on the switch. Only the modules that pyproject.toml names may import it.
"""
