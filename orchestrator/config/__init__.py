"""What defines a cluster: cluster.yaml, users.json, the paths in its folder, and its ports."""
