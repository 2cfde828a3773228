"""Runs the same loads on this project and on a hand-written alternative; see README.md beside this file."""
