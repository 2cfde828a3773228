"""The cluster that a campaign runs in: a new one, or the running one, which keeps running afterwards.

A new cluster has users for every kind of caller. A running one is a test cluster that somebody uses, so
nothing is added to its users: one existing user pays between their own accounts. Its existing records must be
sound, since the judge examines all of them.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from orchestrator.chaos.harness.driven import DrivenCluster
from orchestrator.chaos.harness.scratch import ScratchFolder, Shape
from orchestrator.chaos.run import callers
from orchestrator.chaos.run.couriers import courier_users
from orchestrator.config.cluster_yaml import load_config, require_test_profile
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.audit import audit_running
from orchestrator.ops.drift import find_payers_banks
from orchestrator.output.errors import CommandError

_COURIERS = 2
_SHOWN = 3


@dataclass(frozen=True, slots=True)
class Stage:
    """The cluster, who pays there, and between which banks.

    ``user`` is empty if every caller has its own user.
    """

    cluster: DrivenCluster
    banks: Sequence[str]
    user: str = ""
    couriers: Sequence[str] = ()


def set_up(scratch: ScratchFolder, banks: Sequence[str]) -> Stage:
    """Create a cluster for a campaign; nothing runs yet."""
    offline = courier_users(_COURIERS)
    openings = {user: f"{callers.opening_minor(user) / 100:.2f}" for user in [*callers.users(), *offline]}
    # No machine is so slow that an idle node answers nothing for so long: one that counts as hung has a fault.
    settings = "profile: test\nliveness: {hung_after: 30s}"
    cluster = scratch.make_cluster(Shape("campaign.local", banks, openings, settings))
    return Stage(cluster, banks, couriers=offline)


def take_over(folder: ClusterFolder, user: str, password: str) -> Stage:
    """Use the cluster that runs in ``folder``.

    Raises `CommandError`, and whatever `find_payers_banks`, the login and `audit_running` raise.
    """
    config = load_config(folder.config)
    require_test_profile(config, "campaigns")
    banks = find_payers_banks(config, user)
    cluster = DrivenCluster(folder, password)
    with cluster.connect() as client:
        client.log_in(user, password)  # a wrong password would look like payments that never end
    report = audit_running(config)
    if found := report.findings_and_alarms:
        said = "; ".join(map(str, found[:_SHOWN]))
        raise CommandError(f"the records do not agree even before the campaign, see `cluster audit`: {said}")
    return Stage(cluster, banks, user=user)
