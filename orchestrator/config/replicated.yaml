# A replicated cluster on one machine. Each node runs as two replicas over one PostgreSQL database: one holds the
# lease and leads, and the other forwards calls to it and takes over when it fails. `cluster status` shows which.
# docs/how-to/configuration.md describes all keys.

# The cluster's name, which is part of every certificate and token.
name: payments.local

# standard or test. Only a test cluster permits failpoints, and network faults between its nodes.
# profile: standard

# Whether operators may kill nodes and start a load from the console. Off by default; never with real money.
# demo: true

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

# The HTTP API and its webhooks; see docs/how-to/http.md. Remove this section or the next to switch it off.
api:
  address: localhost:5443
  database: supervised
  # Webhooks reach only public addresses over HTTPS, except in these networks. By default, there is no exception.
  # webhooks: {allow: [127.0.0.0/8, "::1/128"]}

# The web console; see docs/how-to/console.md. It serves plain HTTP on loopback, and HTTPS on any other address.
console:
  address: localhost:5080

# Programs that pay, such as [till, webshop]. `up` issues a certificate for each.
# clients: []
