"""A file is reloaded once after each change; an invalid file is reported and changes nothing."""

from dataclasses import dataclass, field

import pytest

from nodes.common.errors import ConfigError, TransientError
from nodes.common.file_watch import FileWatch


@dataclass
class Reader:
    path: object
    read: list[str] = field(default_factory=list)

    def reload(self):
        text = self.path.read_text()
        if text == "bad":
            raise ConfigError(f"{self.path.name} is bad")
        self.read.append(text)


@pytest.fixture
def reader(tmp_path):
    (tmp_path / "file").write_text("one")
    return Reader(tmp_path / "file")


@pytest.fixture
def reported():
    return []


@pytest.fixture
def watch(reader, reported):
    watch = FileWatch(reported.append)
    watch.add(reader.reload, reader.path)
    return watch


def test_the_first_poll_loads_a_file_because_it_may_have_changed_since_start_up(watch, reader):
    watch.poll()
    watch.poll()
    assert reader.read == ["one"]


def test_a_replaced_file_is_noticed_even_if_its_size_and_time_are_the_same(watch, reader, tmp_path):
    watch.poll()
    other = tmp_path / "other"
    other.write_text("two")
    other.replace(reader.path)
    watch.poll()
    assert reader.read == ["one", "two"]


def test_an_invalid_file_is_reported_once_and_stays_an_error_until_it_is_fixed(watch, reader, reported):
    watch.poll()
    reader.path.write_text("bad")
    watch.poll()
    watch.poll()
    assert reported == watch.errors == ["file is bad"]
    reader.path.write_text("good again")
    watch.poll()
    assert watch.errors == []
    assert reader.read == ["one", "good again"]


def test_a_transient_error_is_retried_without_a_change_of_the_file(reader, reported):
    """Otherwise a node with a slow clock would keep its old certificate until that expires, beside a good one."""
    late = [TransientError("not valid yet")] * 2

    def reload():
        if late:
            raise late.pop()
        reader.reload()

    watch = FileWatch(reported.append)
    watch.add(reload, reader.path)
    watch.poll()
    watch.poll()
    assert reported == watch.errors == ["not valid yet"]
    watch.poll()
    watch.poll()
    assert (watch.errors, reader.read) == ([], ["one"])


def test_a_change_during_a_reload_is_noticed_by_the_next_poll(watch, reader):
    original = reader.reload

    def reload():
        original()
        if len(reader.read) == 1:
            reader.path.write_text("changed meanwhile")

    watch = FileWatch(lambda _: None)
    watch.add(reload, reader.path)
    watch.poll()
    watch.poll()
    assert reader.read == ["one", "changed meanwhile"]


def test_an_unexpected_error_is_not_swallowed(tmp_path):
    watch = FileWatch(lambda _: None)
    watch.add(lambda: 1 / 0, tmp_path / "missing")
    with pytest.raises(ZeroDivisionError):
        watch.poll()
