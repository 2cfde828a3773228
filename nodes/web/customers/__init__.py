"""The pages for payers and customers, which usually face the internet. `app` assembles them.

- Logging in: `login`, `passkeys`, `oidc`, `activation` and `demo_users`. `security` manages a user's credentials.
- An account: `account`, `top_up`, `receive` with its `sale`, `checkout` (requests and mandates), `api_keys` and
  `webhooks`.
- A stall's tills: `tills` for the owner, and `till` for a paired phone.
- Paying: `approval`, with `approval_states`, `links`, `attempts` and `link_watcher`. `send` leads to it.
- One transaction: `payment`, with its `diagram`.
- Every page, including the staff's: `state`, `sessions`, `cookies`, `cookie_jar`, `targets` (where a login may
  lead) and `pages` (rendering and live updates).
- Text: `i18n`, `formats` and `problems` write it in the user's language, and `amounts` and `trimming` read it.

No module here may import the staff's pages or the client of the supervisor, even indirectly. An import contract in
pyproject.toml enforces this.
"""
