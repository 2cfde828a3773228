"""The rules about users, who are stored in the `registry`.

- The registry: the `changes` to a user, the admitted `banks`, and the `registry_log` that stores both.
- Credentials: `activation` links, `api_keys`, `passkeys` and login `providers`.
- Sources of users: `user_plan` for users.json, and `enrolment` for a bank's own customers.
- Names: `display_names` and their `name_search`. A shop also has `merchants` details and `webhooks`.
- `figures` defines who counts as a member, and what counts as a sale.
"""
