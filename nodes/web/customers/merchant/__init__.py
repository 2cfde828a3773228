"""The screens of stalls and shops.

- A stall: `receive`, `sale` and `takings`. Its owner does the `pairing` of each `till`.
- A shop: `checkout` (requests and mandates), `api_keys` and `webhooks`.
"""
