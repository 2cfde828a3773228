# A cluster consists of a gateway and the banks that it coordinates. `cluster up` reads this file and starts them.
# docs/reference/cluster-yaml.md describes every key, including those for the currency, limits and PostgreSQL.

name: payments.local

gateway:
  address: localhost:50052

banks:
  HDFC:
    iban: DE89370400440532013000
    account_holder: Student Union
    top_up_text: Pay cash at the desk.
    address: localhost:60051
  ICICI:
    address: localhost:60052
  SBI:
    address: localhost:60053

# The HTTP API, which also sends the webhooks. Remove this section to switch it off.
api:
  address: localhost:5443
  # The next setting allows webhooks to this machine. Without it, they go only to public addresses.
  webhooks: {allow: [127.0.0.0/8, "::1/128"]}

# The web console. Remove this section to switch it off.
console:
  address: localhost:5080

# The demo lets operators kill nodes and generate payments in the console. Never enable it with real money.
demo: true

# Change the profile to `test` to inject network faults, and to crash a node at a chosen place in its code.
# profile: standard
second_approver: true
currency: EUR
mail:
  server: localhost:1
  sender: pay@campus.example
