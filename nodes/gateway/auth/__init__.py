"""Authentication and authorization: logins, sessions, API keys, passkeys and the second approver."""
