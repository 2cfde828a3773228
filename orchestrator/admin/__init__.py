"""What an operator does with an existing cluster. Most modules have the name of the command that they implement.

- `status`, `logs`, `metrics`, `doctor`, `demo_passwords` and `drift` observe the cluster.
- `apply`, `users`, `user_import`, `customers` and `retire` change its users and banks.
- `payments`, `funding_file`, `explain`, `in_doubt`, `settlement`, `audit` and `reconcile` deal with its money.
- `certificates` renews and revokes certificates over the network.

These modules call the running nodes through `client`, or read the databases and logs of stopped nodes.
"""
