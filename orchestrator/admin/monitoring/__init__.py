"""The `status`, `logs` and `metrics` of a cluster, and the `inspector` with its checks."""
