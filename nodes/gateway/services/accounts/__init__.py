"""What an operator does to one account: deposits, withdrawals, freezes, closures and `reversals`."""
