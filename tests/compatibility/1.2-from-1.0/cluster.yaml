# The cluster: a gateway and the banks that it coordinates. `cluster up` starts the nodes with
# flags made from this file; they do not read it themselves. Settings that are commented out
# show their defaults.

# The cluster's name, which is part of every certificate and token.
name: payments.local

# The currency of all accounts (ISO 4217), and of the amounts in this file and in users.json.
# currency: INR

# The time zone (IANA name, such as Asia/Kolkata) in which a calendar day begins and ends, as for daily limits.
# time_zone: UTC

# standard or test. Only a test cluster permits failpoints, and network faults between its nodes.
# profile: standard

# Whether operators may kill nodes and start a load from the console. Off by default; never with real money.
demo: true

gateway:
  # host:port that clients and banks connect to. On a machine with many outgoing connections, use ports below 32768
  # for all nodes: the kernel assigns higher ones as ephemeral ports, which a node cannot bind meanwhile.
  address: localhost:50052
  # What the gateway binds, if `address` is not this machine's own, as behind NAT or in a container: 0.0.0.0, '[::]'
  # or host:port. Commands and banks on this machine then connect here. A bank has the same setting.
  # listen: localhost:50052
  # A payment is declined if its banks have not voted within this time.
  # payment_timeout: 2s
  # Limits for each client. Over them it gets RESOURCE_EXHAUSTED with a retry delay, and `status` counts that. The
  # rate limit is in requests per second, and each payment of a batch counts as one.
  # limits: {max_concurrent_calls: 256, rate_limit: off}
  # A PostgreSQL database in place of the SQLite file in state/, here or for any bank. docs/configuration.md has the
  # other keys, and `cluster init --replicated` writes a complete example.
  #   database: postgresql://gateway@db.example.org/gateway
  #   password_file: gateway.password
  # With PostgreSQL, a list in place of `address` runs several replicas, one of which leads.
  #   replicas: [localhost:50052, localhost:50053]
  # Where to serve metrics, liveness and readiness over HTTP. By default, nowhere.
  #   monitoring: localhost:9464

# Any number of banks, each with its own database in state/. A name has up to 32 letters and digits, with
# single hyphens between them.
banks:
  HDFC:
    address: localhost:60051
    # The most that this bank may owe the others until it has settled; by default there is no cap. `cluster up`
    # applies a change to a running cluster. The limits of users are in users.json. See docs/limits.md.
    #   net_debit_cap: 50,000.00
    # For payment files and statements, a bank may have a BIC, such as `bic: HDFCINBB`.
  ICICI:
    address: localhost:60052
  SBI:
    address: localhost:60053
  # A remote bank: `cluster up` does not start it, and `cluster export AXIS` writes the files to copy to its
  # host. That host must be able to reach gateway.address.
  # AXIS:
  #   address: axis.example.org:60053
  #   runs: elsewhere

# The HTTP API and its webhooks; see docs/http.md. Remove this section or the next to switch it off.
api:
  address: localhost:5443
  # `listen`, `database` and `password_file` are as for the gateway. The database has the webhook endpoints.
  # Webhooks reach only public addresses over HTTPS, except in these networks. By default, there is no exception.
  webhooks: {allow: [127.0.0.0/8, "::1/128"]}

# The web console; see docs/console.md. It serves plain HTTP on loopback, and HTTPS on any other address.
console:
  address: localhost:5080

# Programs that pay, such as [till, webshop]. `up` or `cluster certs renew` issues a certificate for each: copy
# certs/client/till.crt and till.key to where the program runs. To lock one out, run `cluster certs revoke till`;
# removing it here is not enough.
# clients: []

# When settlement windows close by themselves, in `time_zone`. By default, only `cluster settlement close` closes one.
# For example, {close_at: "17:00"}, {close_at: ["09:00", "17:00"]} or {close_every: 1h}.
# settlement: {}

# The proxy that `cluster export envoy` configures. `address` (default: port 50443 of localhost), `listen` and
# `monitoring` are as for a node. Each client may make this many calls per second; a stream counts as one call.
# envoy: {rate_limit: 200}

# The file with the users, their accounts, opening balances and limits.
# users: users.json

# How the supervisor restarts nodes that have exited.
# restart:
#   backoff: 100ms                 # before the first restart; doubles each time, with jitter
#   max_backoff: 5s
#   give_up_after: 5 starts in 10s # then the node is FATAL until the next `cluster up`

# How the supervisor detects hung nodes.
# liveness:
#   interval: 500ms                # how often each node's health is checked
#   hung_after: 5s                 # an idle node that is unresponsive for this long is killed and restarted
