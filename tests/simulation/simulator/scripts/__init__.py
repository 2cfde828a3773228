"""Scripted scenarios: sequences of events that are written out, and so depend on no seed.

A script runs in the same world as a random schedule, under the same checks, and ends with the same liveness phase.
Its name is its claim. It must pass with the real code, and fail with each mutant that it names. regressions.py
contains the bugs that have really occurred. The other scripts reach what random schedules reach too seldom.
"""

from tests.simulation.simulator.scripts import (
    ceilings,
    clocks,
    kinds,
    outboxes,
    own_ledgers,
    payments,
    recoveries,
    regressions,
    replicas,
    streams,
)
from tests.simulation.simulator.scripts.cluster import Script

ALL_SCRIPTS = [
    script
    for module in (
        regressions,
        payments,
        streams,
        replicas,
        outboxes,
        kinds,
        own_ledgers,
        clocks,
        recoveries,
        ceilings,
    )
    for script in vars(module).values()
    if isinstance(script, Script)
]
SCRIPTS = {mutant: script for script in ALL_SCRIPTS for mutant in script.mutants}
"""The script that catches a mutant, by the mutant's name."""
