# This file defines a replicated cluster on one machine. Each node (the gateway and each bank) runs as two replicas
# that share a PostgreSQL database. One replica is the leader. The other forwards calls to the leader, and takes over
# if the leader fails. `cluster status` shows which replica is the leader.
#
# docs/reference/cluster-yaml.md describes every key.

# The name of the cluster. It is part of every certificate and token.
name: payments.local

# The profile is either `standard` or `test`. Only a test cluster lets you inject network faults between its nodes,
# and use failpoints, which crash a node at a chosen place in its code.
# profile: standard

# Whether operators can use the web console to kill nodes and to generate a load of payments. The default is false.
# Never enable this setting in a cluster that handles real money.
# demo: true

# `cluster up` runs this PostgreSQL server, and keeps its files in state/postgres. The server has no standby, so it
# does not survive the loss of this machine. For that, give each node the URL of a database on a replicated
# PostgreSQL server, as in `database: postgresql://USER@HOST/DATABASE`.
postgres:
  address: localhost:5433

gateway:
  # Give all of these addresses to clients, so that they can use either replica.
  replicas: [localhost:50052, localhost:50053]
  database: supervised
  # How long the leader may fail to renew its lease before another replica takes over. Each bank accepts the same
  # setting.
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

# The HTTP API, which also sends the webhooks. Remove this section to switch the API off. See docs/how-to/http.md.
api:
  address: localhost:5443
  database: supervised
  # By default, webhooks are sent only to public addresses, and only over HTTPS. This example also allows the
  # loopback networks, so that you can receive webhooks on this machine.
  # webhooks: {allow: [127.0.0.0/8, "::1/128"]}

# The web console. It serves plain HTTP on a loopback address, and HTTPS on any other address. Remove this section
# to switch the console off. See docs/how-to/console.md.
console:
  address: localhost:5080

# The names of the programs that connect to the gateway with their own certificate, such as [till, webshop].
# `cluster up` issues a certificate for each name.
# clients: []
