"""Pays out stalls and members to their real bank accounts (`nodes.core.closed_loop.payouts`)."""
