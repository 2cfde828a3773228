"""Certificates: the authority, what it signs, and their replacement and revocation."""
