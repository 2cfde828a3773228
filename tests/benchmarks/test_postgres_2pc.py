"""The fair peer decides each payment of a batch, and the check of the peers' ledgers notices damage."""

import tempfile
from pathlib import Path
from uuid import uuid4

import pytest

from orchestrator.lab.harness.cluster import ClusterSpec, TempCluster
from orchestrator.pki.certificates import ensure_certificates
from tests.benchmarks.decision_log import DecisionLog
from tests.benchmarks.postgres_2pc import Account, Banks, Coordinator
from tests.benchmarks.postgres_servers import run_server
from tests.support.running_cluster import require_postgres

pytestmark = pytest.mark.release

OVER_HALF_THE_BALANCE = 6_000_000_000


@pytest.fixture(scope="module")
def servers():
    require_postgres()
    scratch = Path(tempfile.gettempdir())
    with TempCluster(ClusterSpec(["ONE", "TWO"], {"payer": "0"})) as cluster:
        list(ensure_certificates(cluster.config))
        with run_server(scratch, cluster.folder) as one, run_server(scratch, cluster.folder) as two:
            yield {"ONE": one, "TWO": two}


@pytest.fixture
async def banks(servers):
    databases = {name: await server.create_database(f"test_{uuid4().hex}") for name, server in servers.items()}
    banks = Banks(databases, ["payer", "payee"], lanes=1)
    await banks.open_accounts()
    return banks


def transfer(amount, bank=0):
    return str(uuid4()), Account(bank, 0), Account(1 - bank, 1), amount


async def pay(banks, folder, *transfers):
    with DecisionLog(folder / "log") as log:
        coordinator = await Coordinator.connect(banks, log, last_agent=True)
        outcomes = await coordinator.pay_many(transfers)
        await coordinator.close()
    return [outcomes.get(key, "new") for key, *_ in transfers]


async def test_each_payment_is_decided_in_order_and_a_repeat_moves_no_money(banks, tmp_path):
    covered, overdraft, small = map(transfer, [OVER_HALF_THE_BALANCE, OVER_HALF_THE_BALANCE, 1])
    assert await pay(banks, tmp_path, covered, overdraft, small) == ["new", "declined", "new"]
    outcomes = await pay(banks, tmp_path, covered, overdraft, (*small[:3], 2), transfer(1, bank=1))
    assert outcomes == ["committed", "declined", "conflict", "new"]
    assert await banks.check(committed=3, declined=1) == []


@pytest.mark.parametrize(
    ("damage", "finding"),
    [
        ("DELETE FROM entry", "0 entries"),
        ("DELETE FROM declined", "0 declines"),
        ("UPDATE entry SET payment_id = gen_random_uuid()", "credits"),
        ("UPDATE entry SET amount = amount + 1; UPDATE account SET posted = posted + 1 WHERE id = 0", "credits"),
        ("UPDATE account SET posted = posted + 1 - 2 * id", "2 balances"),
        ("BEGIN; PREPARE TRANSACTION 'forgotten'", "in doubt"),
    ],
)
async def test_the_check_finds_a_damaged_ledger(banks, tmp_path, damage, finding):
    await pay(banks, tmp_path, transfer(OVER_HALF_THE_BALANCE), transfer(OVER_HALF_THE_BALANCE))
    connection = await banks.servers["ONE"].connect()
    await connection.execute(damage)
    await connection.close()
    assert finding in "; ".join(await banks.check(committed=1, declined=1))
