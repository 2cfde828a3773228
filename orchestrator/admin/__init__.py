"""What an operator does with an existing cluster. Most modules have the name of the command that they implement.

These modules call the running nodes through `client`, or read the databases and logs of stopped nodes.
"""
