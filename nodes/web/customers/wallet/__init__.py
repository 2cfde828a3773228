"""A member's own screens: the `account`, one `payment`, `top_up`, `security` and `passkeys`."""
