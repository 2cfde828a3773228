"""The commands that change users and banks: `apply`, `users`, `user_import` and a bank's `customers`.

`apply` combines the `settings` of cluster.yaml, the `declared_users` of users.json and their `opening_balances`.
"""
