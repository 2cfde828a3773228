"""Settlement windows: their `schedule`, and the `balances` of the banks and `accounts` in each window."""
