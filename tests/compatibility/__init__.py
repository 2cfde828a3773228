"""The wire and file formats of each release, and the tests that today's code still honors them.

`make record-formats` writes a folder for the release, such as 2.0/. Never change a released one.

    grpc.binpb.gz            the buf image of proto/, for `buf breaking` in `make check`
    openapi.json.gz          the OpenAPI document
    cluster.yaml users.json  the configuration of the recorded cluster
    sqlite/ postgresql/      its databases: the files, and the dumps after a move to PostgreSQL
    outbox.db.gz             an outbox with a committed payment, one whose outcome is unknown, and from 5.0 a group
    recovery/                its commit log and its backups, without private keys
    responses.json.gz        its HTTP API's responses by path, the facts of `treasury` and `books`, and API keys
    lost-machine/            another cluster's key files, with test keys, and its restic repository

3.0.1/ is the only recording of the gateway's schema 19. In lost-machine/, 2.0 has a backup and a commit log
instead of a repository, and the encrypted key file exists from 3.2 on.

The two descriptions of the APIs exist from 3.2 on. removed.txt lists what has been deleted from the gRPC API
since, in the words of `buf breaking`, and `make check` allows no other break.
"""

from pathlib import Path

RECORDINGS = sorted(Path(__file__).parent.glob("[0-9]*"))
