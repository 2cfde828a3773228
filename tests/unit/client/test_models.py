import time
from uuid import UUID

from interbank.models import new_payment_id


def test_new_payment_ids_are_distinct_uuids_of_version_7_that_begin_with_the_time(monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 0x017F22E279B0 * 1_000_000 + 999_999)
    ids = {new_payment_id() for _ in range(1000)}
    assert len(ids) == 1000
    assert {(each[:18], UUID(each).version, str(UUID(each)) == each) for each in ids} == {
        ("017f22e2-79b0-7fff", 7, True)
    }
