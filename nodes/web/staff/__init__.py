"""The pages for operators and auditors. `app` adds them to the customers' pages, and they share one `state`.

- The cluster: `overview` shows what `monitor` collects.
- Money: `payments`, `accounts`, `top_ups`, `settlement`, `payouts` and `in_doubt`.
- People: `users`, `proposals` (changes that wait for a second operator) and `audit_log`.
- With ``--demo``: `chaos` asks the supervisor for faults, and switches the `demo_load` on and off.
"""
