"""The definition of a cluster: cluster.yaml, users.json, the paths of its files, and its ports."""
