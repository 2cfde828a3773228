"""Fault injection on real clusters.

run         `cluster chaos run`: puts a cluster under load and faults, and checks the result
nemesis     generates the schedule of faults from a seed, and injects them
failpoints  `cluster chaos crash`: lists all failpoints, and crashes a process at one of them
"""
