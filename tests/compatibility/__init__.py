"""The wire and file formats of each release, and the tests that today's code still honors them.

`make record-formats` writes a folder for the release, such as 1.2/. Never change a released one.

    grpc.binpb.gz            the buf image of proto/, for `buf breaking` in `make check`
    openapi.json.gz          the OpenAPI document
    cluster.yaml users.json  the configuration of the recorded cluster
    sqlite/ postgresql/      its databases: the files, and the dumps after `cluster migrate`
    outbox.db.gz             an outbox with a committed payment, and one whose outcome is unknown
    recovery/                its commit log and its backups, without private keys
    responses.json.gz        what its HTTP API responded, by path, and the ids and API keys that the test needs

1.2-from-1.0/ contains the rows of release 1.0.0 that release 1.2 leaves as they are. To create it, release 1.2.0
restored its recording of 1.0, served it on each database, and took a full backup. Beforehand, charlie was given a
chosen password, in the row that release 1.0 would have written. The responses and the outbox are those of 1.0.
"""

from pathlib import Path

RECORDINGS = sorted(Path(__file__).parent.glob("[0-9]*"))
FROM_1_0 = Path(__file__).with_name("1.2-from-1.0")
WRITTEN_BY_1_2 = FROM_1_0, FROM_1_0.with_name("1.2")
"""These recordings have neither HMACs nor display names."""
RELEASES = [recording for recording in RECORDINGS if recording != FROM_1_0]
