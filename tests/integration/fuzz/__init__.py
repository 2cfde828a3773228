"""Fuzzing: malformed and hostile input for every RPC, and for every text that people write.

`cluster` is a gateway and its banks in one process, with the real interceptors, services, engines and SQL, and
`history` is what its databases contain at the start. `mutation` generates requests from the message types and by
changing bytes. `targets` sends them and checks the results. `__main__` runs long campaigns, and `coverage_guided`
lets atheris search for new code paths.
"""
