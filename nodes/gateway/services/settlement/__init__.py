"""Settlement windows: their `schedule`, `debts`, `balances` and `accounts`, and the banks' `positions`."""
