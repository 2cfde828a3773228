# A replicated cluster on one machine. Each node runs as two replicas over one PostgreSQL database: one holds the
# lease and leads, and the other forwards calls to it and takes over when it fails. `cluster status` shows which.
# docs/configuration.md describes all keys.

# The cluster's name, which is part of every certificate and token.
name: payments.local

# standard or test. Only a test cluster permits failpoints, and network faults between its nodes.
# profile: standard

# `cluster up` runs this server, with its files in state/postgres. It has no standby: to survive the loss of a
# machine, give each node the URL of a replicated PostgreSQL, as in `database: postgresql://USER@HOST/DATABASE`.
postgres:
  address: localhost:5433

gateway:
  # Clients take all of these addresses.
  replicas: [localhost:50052, localhost:50053]
  database: supervised
  # How long the leader may be silent before another replica takes over. A bank has the same setting.
  # lease_duration: 1.5s

banks:
  HDFC:
    replicas: [localhost:60051, localhost:60061]
    database: supervised
  ICICI:
    replicas: [localhost:60052, localhost:60062]
    database: supervised
  SBI:
    replicas: [localhost:60053, localhost:60063]
    database: supervised

# Programs that pay, such as [till, webshop]. `up` issues a certificate for each.
# clients: []
