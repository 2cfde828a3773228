"""The web console: pages rendered by the server, kept current by server-sent events and htmx.

Users log in at the gateway with the console's certificate, and a customer's calls carry only that session.
The screens for operators and auditors call with the operator's certificate, after `sessions` has checked the role.
"""
