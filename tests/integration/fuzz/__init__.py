"""Fuzzing: malformed and hostile input for every RPC, and for every text that people write.

`world` is a gateway and its banks in one process, without network or disk, but with the real services behind the
real access control, real turns and real SQL. `past` is what its books contain. `mutation` creates requests, both
from the grammar of the message types and by changing bytes. `targets` sends them, and checks each. `__main__` runs
them by the million, and `coverage_guided` lets atheris search for new code paths.
"""
