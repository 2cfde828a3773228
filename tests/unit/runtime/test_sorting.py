"""Sorting more items than are kept in memory."""

from operator import itemgetter

from nodes.audit import external_sort as sorting


def test_it_sorts_like_sorted_however_many_items_there_are(tmp_path, monkeypatch):
    monkeypatch.setattr(sorting, "_RUN_LENGTH", 7)
    monkeypatch.setattr(sorting, "_PAGE_LENGTH", 3)
    items = [(number * 7 % 10, number) for number in range(100)]
    with sorting.sorting_in(tmp_path) as sort:
        for some in ([], items[:7], items):
            assert list(sort(some, key=itemgetter(0))) == sorted(some, key=itemgetter(0))
        assert list(tmp_path.iterdir()) == []
