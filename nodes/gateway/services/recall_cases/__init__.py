"""Reads the recalls between banks, for `payment_recalls` and for the retirement of a bank."""
