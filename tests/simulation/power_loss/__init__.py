"""Simulated power loss: files that lack some of what was not yet synced, opened by the real code.

A commit is durable if it survives a power loss in the next moment. Killing a process does not test that, since
the page cache outlives it. So SQLite runs here on a file system that records each write and each sync:

    filesystem.py   in-memory files as a VFS of SQLite, which records every operation
    subjects.py     what is recorded: the real stores of a bank and the gateway in real batches, and the outbox
    recording.py    one run of a subject: its operations, and the contents of its tables after each batch
    image.py        the files as a power loss at some operation may leave them: each unsynced 512-byte sector is
                    there or not, in any combination or up to some write
    checker.py      opens an image with the real `open_database`: it must be intact, have every acknowledged batch,
                    and all or nothing of the batch in progress

Recordings are chained: each starts from an image of the previous one, so recovery is interrupted as well.
Checkpoints, which copy pages from the log to the database, happen every few batches and not every 4,000 pages.

    python -m tests.simulation.power_loss --images 10000           nothing may be lost
    python -m tests.simulation.power_loss --synchronous NORMAL     proves that the check can fail: commits are lost
"""
