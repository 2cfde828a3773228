"""`pay-group`: its syntax, its output, and its way through the offline queue."""

import json
from contextlib import closing

import pytest

from interbank import OutboxState
from orchestrator.shell.parser import ParseError, Pay, PayGroup, parse
from tests.support.fake_gateway import OPENING
from tests.support.shell import SessionDriver, Shell

GROUP = "pay-group bob@HDFC 1 and alice@HDFC 2 from ICICI"


def test_each_leg_has_its_own_memo_or_the_groups_even_if_that_is_a_keyword():
    line = 'pay-group Bob@hdfc INR 1 memo and AND carol@SBI 2 and dan@SBI 3 memo "" from icici memo from id k'
    legs = ("bob@HDFC", "INR 1", "and"), ("carol@SBI", "2", "from"), ("dan@SBI", "3", "")
    assert parse(line) == PayGroup(tuple(Pay(payee, amount, "ICICI", memo) for payee, amount, memo in legs), "k")


@pytest.mark.parametrize(
    ("legs", "cause"),
    [
        ("", "leg 1"),
        ("bob@HDFC 1 from ICICI", "2 to 100"),
        (" and ".join(["bob@HDFC 1"] * 101) + " from ICICI", "2 to 100"),
        ("bob@HDFC 1 carol@SBI 2 from ICICI", "leg 1"),
        ("bob@HDFC 1 and carol@SBI from ICICI", "leg 2"),
        ("bob@HDFC 1 and carol 2 from ICICI", "leg 2"),
        ("bob@HDFC 1 and carol@SBI 2 000 from ICICI", "leg 2"),
        ("bob@HDFC 1 and carol@SBI 2 memo May rent from ICICI", "leg 2"),
        ("bob@HDFC 1 and carol@SBI 2", "leg 2"),
        ("bob@HDFC 1 and carol@SBI 2 from ICICI and dan@SBI 3 from SBI", "'and' is unexpected"),
    ],
)
def test_a_malformed_group_names_its_leg(legs, cause):
    with pytest.raises(ParseError, match=cause):
        parse(f"pay-group {legs}")


@pytest.mark.parametrize("leg", ["bob@HDFC 0", "bob@HDFC five", "alice@ICICI 1"])
def test_a_group_with_an_invalid_leg_is_neither_saved_nor_sent(tmp_path, capsys, leg):
    with closing(Shell(tmp_path)) as shell:
        assert shell.run("login alice", f"pay-group bob@HDFC 1 and {leg} from ICICI") == 1
        assert ("leg 2" in capsys.readouterr().err, shell.session.outbox_items()) == (True, [])


def test_a_script_needs_a_key_for_a_group_among_other_payments(tmp_path):
    with closing(Shell(tmp_path)) as shell:
        first = ["login alice", "pay bob@HDFC 1 from ICICI id a"]
        assert not shell.interpreter.check_script([*first, GROUP])
        assert not shell.interpreter.check_script([*first, f"{GROUP} id b".replace("alice@HDFC", "alice@NONE")])
        assert shell.interpreter.check_script([*first, f"{GROUP} id b"])


def test_a_person_confirms_each_payee_and_the_total_and_is_asked_before_a_repeat(tmp_path, capsys):
    questions = []

    def answer(question):
        questions.append(question)
        return "y" if len(questions) == 1 else "no"

    with closing(Shell(tmp_path, is_interactive=True, prompt=answer)) as shell:
        shell.run("login alice", GROUP, GROUP)
    assert (len(questions), "₹3.00" in questions[0], len(shell.gateway.sent)) == (2, True, 1)
    assert capsys.readouterr().err.count("belongs to") == 2


def test_a_declined_group_counts_its_legs_from_1_in_text_and_from_0_in_json(tmp_path, capsys):
    line = "pay-group bob@HDFC 1 and bob@HDFC 99999 from ICICI id big"
    with closing(Shell(tmp_path)) as shell:
        assert shell.run("login alice", line, "outbox ls", "payment big", keep_going=True) == 3
    assert capsys.readouterr().out.count("leg 2 (₹99,999.00 to bob@HDFC)") == 3
    with closing(Shell(tmp_path, is_json=True)) as shell:
        assert shell.run("login alice", line) == 3
    group = json.loads(capsys.readouterr().out.splitlines()[-1])["payment"]
    assert (group["failed_leg"], group["reason"], len(group["legs"])) == (1, "insufficient_funds", 2)


def test_queued_groups_are_listed_cancelled_and_reported_after_a_restart(tmp_path):
    with closing(SessionDriver(tmp_path)) as offline:
        offline.gateway.is_down = True
        offline.do("login alice")
        kept, cancelled = offline.item(f"{GROUP} id rent"), offline.item(GROUP)
        assert all(item.transaction_id in offline.text("outbox ls") for item in (kept, cancelled))
        assert offline.item(f"outbox cancel {cancelled.transaction_id}").state is OutboxState.CANCELLED
    with closing(SessionDriver(tmp_path)) as online:
        assert kept.transaction_id in online.text("login alice")
        paid = online.next_outcome()
        assert (paid.request, paid.state) == (kept.request, OutboxState.COMMITTED)
        assert online.gateway.balances_minor["alice@ICICI"] == OPENING["alice@ICICI"] - 300
        assert "leg 2 of rent" in online.text("history --wide")
        [leg, _] = online.do(f"payment {kept.transaction_id}").fields["group"]["legs"]
        assert kept.transaction_id in online.text(f"payment {leg['transaction_id']}")
