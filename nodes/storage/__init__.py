"""Durable state. All SQL is here."""
