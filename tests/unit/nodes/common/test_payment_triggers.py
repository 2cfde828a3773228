"""Failpoint triggers that select one payment."""

from nodes.common.payment_triggers import ANYONE, Mark, PaymentFault, PaymentTriggers


def test_each_armed_trigger_selects_only_its_own_payment_and_fault(tmp_path):
    triggers = PaymentTriggers(tmp_path / "gateway.json")
    assert not triggers
    alices, anyones = (
        triggers.at(key, PaymentFault.RESPONSE_LOST) for key in [(b"1" * 16, "alice"), (b"2" * 16, ANYONE)]
    )
    for trigger in alices, anyones:
        trigger.path.mkdir(parents=True)
    keys = (b"1" * 16, "alice"), (b"1" * 16, "bob"), (b"2" * 16, "bob"), (b"3" * 16, "alice")
    assert [triggers.find(key, *PaymentFault) for key in keys] == [[alices], [], [anyones], []]
    assert not triggers.find((b"1" * 16, "alice"), PaymentFault.BANK_TIMES_OUT)


def test_a_trigger_fires_once_and_only_while_it_is_armed(tmp_path):
    trigger = PaymentTriggers(tmp_path / "gateway.json").at((b"1" * 16, "alice"), PaymentFault.RESPONSE_LOST)
    assert not trigger.mark(Mark.FIRED)
    trigger.path.mkdir(parents=True)
    assert [trigger.mark(Mark.FIRED) for _ in range(2)] == [True, False]
