"""Files are read again once after each change; an unusable file is reported and changes nothing."""

from dataclasses import dataclass, field

import pytest

from nodes.common.errors import ConfigError, TransientError
from nodes.common.file_watch import FileWatch, stamp_files


@dataclass
class Reader:
    path: object
    read: list[str] = field(default_factory=list)

    def reread(self):
        text = self.path.read_text()
        if text == "bad":
            raise ConfigError(f"{self.path.name} is bad")
        self.read.append(text)


@pytest.fixture
def reader(tmp_path):
    (tmp_path / "file").write_text("one")
    return Reader(tmp_path / "file")


@pytest.fixture
def told():
    return []


@pytest.fixture
def watch(reader, told):
    watch = FileWatch(told.append)
    watch.add(reader.reread, reader.path)
    return watch


def test_the_first_look_reads_a_file_because_it_may_have_changed_before(watch, reader):
    watch.look()
    watch.look()
    assert reader.read == ["one"]


@pytest.mark.parametrize(("has_changed", "read"), [(False, []), (True, ["two, longer"])])
def test_a_file_stamped_before_it_was_first_read_is_read_again_only_if_it_has_changed(
    reader, told, has_changed, read
):
    watch = FileWatch(told.append)
    watch.add(reader.reread, reader.path, read=stamp_files(reader.path))
    if has_changed:
        reader.path.write_text("two, longer")
    watch.look()
    assert reader.read == read


def test_each_change_is_read_once(watch, reader):
    watch.look()
    reader.path.write_text("two, longer")
    watch.look()
    watch.look()
    assert reader.read == ["one", "two, longer"]


def test_a_replaced_file_is_noticed_even_if_its_size_and_time_are_the_same(watch, reader, tmp_path):
    watch.look()
    other = tmp_path / "other"
    other.write_text("two")
    other.replace(reader.path)
    watch.look()
    assert reader.read == ["one", "two"]


def test_an_unusable_file_is_reported_once_and_is_a_fault_until_it_is_fixed(watch, reader, told):
    watch.look()
    reader.path.write_text("bad")
    watch.look()
    watch.look()
    assert told == watch.faults == ["file is bad"]
    reader.path.write_text("good again")
    watch.look()
    assert watch.faults == []
    assert reader.read == ["one", "good again"]


def test_a_fault_that_depends_on_the_clock_ends_without_a_change_of_the_file(reader, told):
    """Otherwise a node with a slow clock would keep its old certificate until that expires, beside a good one."""
    late = [TransientError("not valid yet")] * 2

    def reread():
        if late:
            raise late.pop()
        reader.reread()

    watch = FileWatch(told.append)
    watch.add(reread, reader.path)
    watch.look()
    watch.look()
    assert told == watch.faults == ["not valid yet"]
    watch.look()
    watch.look()
    assert (watch.faults, reader.read) == ([], ["one"])


def test_a_change_during_a_read_is_noticed_by_the_next_look(watch, reader):
    original = reader.reread

    def reread():
        original()
        if len(reader.read) == 1:
            reader.path.write_text("changed meanwhile")

    watch = FileWatch(lambda _: None)
    watch.add(reread, reader.path)
    watch.look()
    watch.look()
    assert reader.read == ["one", "changed meanwhile"]


def test_an_unexpected_error_is_not_swallowed(tmp_path):
    watch = FileWatch(lambda _: None)
    watch.add(lambda: 1 / 0, tmp_path / "missing")
    with pytest.raises(ZeroDivisionError):
        watch.look()


def test_a_long_read_takes_one_step_per_look_and_restarts_when_the_file_changes(tmp_path, told):
    path, steps = tmp_path / "file", []
    path.write_text("one")

    def reread():
        text = path.read_text()
        for step in range(2):
            steps.append((text, step))
            yield
        if text == "bad":
            raise ConfigError("the file is bad")

    watch = FileWatch(told.append)
    watch.add(reread, path)
    assert not watch.look()
    path.write_text("bad")
    assert [watch.look() for _ in range(4)] == [False, False, True, True]
    assert steps == [("one", 0), ("bad", 0), ("bad", 1)]
    assert watch.faults == told == ["the file is bad"]
