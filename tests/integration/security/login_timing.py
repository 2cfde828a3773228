"""Whether response times reveal who has an account: ``make login-timing``.

Known and unknown users log in with wrong passwords in turn. The certificate changes every few attempts, so that it
is not throttled. Printed are both medians, their gap (the goal is below 2 %, OWASP ASVS 6.3.8), and the p value of
the Mann-Whitney U test: below 0.01, the two can be told apart. The exit code is 1 if either shows a difference.
"""

import argparse
import sys
import tempfile
import time
from math import erfc, sqrt
from pathlib import Path
from statistics import median

from interbank.names import PeerKind
from interbank.tls import TlsFiles
from interbank.v1 import payment_pb2
from nodes.gateway.auth.login_limiter import PER_USER
from tests.integration.security.site import CODE, Site
from tests.support.running_nodes import RunningNodes

_USERS = ("bob", "nobody")
_EACH_CERTIFICATE = 8
"""Wrong passwords that one certificate may try at once; see `nodes.gateway.auth.login_limiter`."""
_P_LEAST = 0.01
_GAP_MOST = 0.02


def measure(site: Site, samples: int) -> dict[str, list[float]]:
    """Return how long each login took in ms, by user."""
    took: dict[str, list[float]] = {user: [] for user in _USERS}
    for number in range(samples):
        files = site.leaf(PeerKind.CLIENT, f"guesser-{number // (_EACH_CERTIFICATE // 2)}")
        # The order changes, also for the first login of a certificate, which includes the handshake.
        for user in _USERS if (number + number // (_EACH_CERTIFICATE // 2)) % 2 else reversed(_USERS):
            request = payment_pb2.LoginRequest(user=_name(user, number), password="wrong")
            took[user].append(_time_login(site, request, files))
    return took


def _time_login(site: Site, request: payment_pb2.LoginRequest, files: TlsFiles) -> float:
    """Return how long a failed login took, in ms; wait while its user has too many failures."""
    while True:
        begins = time.perf_counter()
        code = site.call("PaymentService/Login", request, files=files).code
        took_ms = (time.perf_counter() - begins) * 1000
        if code is not CODE.RESOURCE_EXHAUSTED:
            assert code is CODE.UNAUTHENTICATED, code
            return took_ms
        time.sleep(PER_USER.interval_s)


def _name(user: str, number: int) -> str:
    """Spread attempts over several users of a kind, because the throttle also counts by user."""
    known = ("alice", "bob", "charlie", "dave", "eve")
    strangers = ("allie", "rob", "charly", "dana", "even")
    return (known if user == "bob" else strangers)[number % 5]


def mann_whitney_p(first: list[float], second: list[float]) -> float:
    """Return the two-sided p value, by the normal approximation; measured times have no ties."""
    ranked = sorted([(value, 0) for value in first] + [(value, 1) for value in second])
    rank_sum = sum(rank for rank, (_, which) in enumerate(ranked, 1) if which == 0)
    n, m = len(first), len(second)
    u = rank_sum - n * (n + 1) / 2
    z = abs(u - n * m / 2) / sqrt(n * m * (n + m + 1) / 12)
    return erfc(z / sqrt(2))


def main() -> int:
    """Measure, print, judge."""
    parser = argparse.ArgumentParser(description="Compare logins of known and unknown users by the clock.")
    parser.add_argument("--samples", type=int, default=500, help="of each (500)")
    samples = parser.parse_args().samples
    with tempfile.TemporaryDirectory() as folder, RunningNodes(Path(folder)) as nodes:
        nodes.start("gateway")
        site = Site(nodes)
        took = measure(site, samples)
        site.close()
    known, unknown = (median(took[user]) for user in _USERS)
    gap, p = abs(known - unknown) / known, mann_whitney_p(*took.values())
    print(f"{samples} of each: known {known:.3f} ms, unknown {unknown:.3f} ms, gap {gap:.2%}, p {p:.3f}")
    return 1 if gap > _GAP_MOST or p < _P_LEAST else 0


if __name__ == "__main__":
    sys.exit(main())
