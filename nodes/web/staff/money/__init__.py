"""The treasurer's screens: `accounts`, `payments`, `reversals`, `top_ups`, `settlement` and `payouts`."""
