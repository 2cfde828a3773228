"""Tests whether response times reveal who has an account: ``make login-timing``.

Existing and unknown users alternately log in with a wrong password. The program prints both medians, their
difference (the goal is below 2 %, OWASP ASVS 6.3.8), and the p-value of a Mann-Whitney U test (below 0.01, the two
can be distinguished). It exits with 1 if either shows a difference.
"""

import sys
import tempfile
import time
from math import erfc, sqrt
from pathlib import Path
from statistics import median

import click
import grpc

from interbank.names import PeerKind
from interbank.v1 import payment_pb2, payment_pb2_grpc
from nodes.gateway.auth.login_limiter import PER_SOURCE, PER_USER
from tests.support.running_nodes import RunningNodes

# The rate limit counts by user and by certificate, so the attempts are spread over several of each.
_EXISTING = ("alice", "bob", "charlie", "dave", "eve")
_UNKNOWN = ("allie", "rob", "charly", "dana", "even")
_PAIRS_PER_CERTIFICATE = PER_SOURCE.burst // 2
_P_MIN = 0.01
_DIFFERENCE_MAX = 0.02


def measure(nodes: RunningNodes, samples: int) -> tuple[list[float], list[float]]:
    """Return the durations in ms of failed logins of existing users, and of unknown users."""
    existing: list[float] = []
    unknown: list[float] = []
    for first in range(0, samples, _PAIRS_PER_CERTIFICATE):
        files = nodes.authority.leaf(nodes.authority.identity(PeerKind.CLIENT, f"guesser-{first}"))
        with nodes.channel("gateway", files, PeerKind.CLIENT) as channel:
            grpc.channel_ready_future(channel).result(timeout=10)
            stub = payment_pb2_grpc.PaymentServiceStub(channel)
            for number in range(first, min(samples, first + _PAIRS_PER_CERTIFICATE)):
                pair = [(existing, _EXISTING), (unknown, _UNKNOWN)]
                # Alternate the order, also of a connection's first call.
                for durations, names in pair if (number + first // _PAIRS_PER_CERTIFICATE) % 2 else pair[::-1]:
                    durations.append(_time_login(stub, names[number % len(names)]))
    return existing, unknown


def _time_login(stub: payment_pb2_grpc.PaymentServiceStub, user: str) -> float:
    """Return the duration of a failed login in ms; wait first if the user is rate limited."""
    while True:
        started = time.perf_counter()
        try:
            stub.Login(payment_pb2.LoginRequest(user=user, password="wrong"), timeout=10)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAUTHENTICATED:
                return (time.perf_counter() - started) * 1000
            if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
                raise
            time.sleep(PER_USER.interval_s)
        else:
            raise AssertionError("a wrong password was accepted")


def mann_whitney_p(first: list[float], second: list[float]) -> float:
    """Return the two-sided p-value by the normal approximation; measured times have no ties."""
    ranked = sorted([(value, 0) for value in first] + [(value, 1) for value in second])
    rank_sum = sum(rank for rank, (_, group) in enumerate(ranked, 1) if group == 0)
    n, m = len(first), len(second)
    u = rank_sum - n * (n + 1) / 2
    z = abs(u - n * m / 2) / sqrt(n * m * (n + m + 1) / 12)
    return erfc(z / sqrt(2))


@click.command()
@click.option(
    "--samples",
    default=500,
    show_default=True,
    help="The number of failed logins to time for existing users, and also for unknown users.",
)
def main(samples: int) -> None:
    """Check whether the response time of a failed login reveals that a user exists.

    The command logs in with wrong passwords, alternating between existing and unknown users. It exits with status
    1 if the median response times differ by more than 2%, or if a statistical test can tell the two groups apart.
    """
    with tempfile.TemporaryDirectory() as folder, RunningNodes(Path(folder)) as nodes:
        nodes.start("gateway")
        durations = measure(nodes, samples)
    existing, unknown = map(median, durations)
    difference, p = abs(existing - unknown) / existing, mann_whitney_p(*durations)
    click.echo(f"existing {existing:.3f} ms, unknown {unknown:.3f} ms, difference {difference:.2%}, p {p:.3f}")
    sys.exit(1 if difference > _DIFFERENCE_MAX or p < _P_MIN else 0)


if __name__ == "__main__":
    main()
