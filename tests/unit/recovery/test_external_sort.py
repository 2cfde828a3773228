"""The external sort agrees with `sorted`, and needs few files however many items it gets."""

from contextlib import closing
from operator import itemgetter

import psutil
import pytest

from nodes.recovery.external_sort import ExternalSort


@pytest.fixture(autouse=True)
def _short_runs(monkeypatch):
    for name, value in {"_RUN_LENGTH": 7, "_PAGE_LENGTH": 3, "_FAN_IN": 3}.items():
        monkeypatch.setattr(f"nodes.recovery.external_sort.{name}", value)


@pytest.mark.parametrize("count", [0, 6, 7, 21, 2000])
def test_it_is_stable_and_keeps_few_files_which_have_no_names(tmp_path, count):
    items, descriptors = [(number * 7 % 10, number) for number in range(count)], psutil.Process().num_fds()
    with closing(ExternalSort(tmp_path, itemgetter(0))) as sort:
        sort.add(items[:10]), sort.add(items[10:])
        assert psutil.Process().num_fds() <= descriptors + 12
        assert list(tmp_path.iterdir()) == []
        assert (len(sort), list(sort)) == (count, sorted(items, key=itemgetter(0)))
