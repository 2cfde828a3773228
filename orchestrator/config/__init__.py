"""The definition of a cluster: cluster.yaml, users.json, the paths of its files, and its ports.

To add a key to cluster.yaml, declare it in `schema`, and run ``make references``.

- `cluster_yaml` loads the file, which `strict_yaml` parses, and reports its errors.
- `schema` and `ledger` declare the sections and keys, and `field_types` parses their values.
- `cross_checks` has the rules that involve several keys, and `safeguards` has those for an exposed cluster.
- `topology` has `ClusterConfig`, which derives the processes, addresses and databases from the settings. `links`
  describes the connections that pass through the fault proxy in a test cluster.
- `users_json` is the schema of users.json, and `users` checks that file against cluster.yaml.
- `installation` writes both files for a real installation, from the options of `cluster init`.
- `paths` names the files in a cluster's directory, and `files` checks their permissions.
- `ports` finds out whether a port is free, and `passkey_hosts` remembers the console's host names.
"""
