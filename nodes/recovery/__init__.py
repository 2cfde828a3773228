"""Rebuilds databases."""
