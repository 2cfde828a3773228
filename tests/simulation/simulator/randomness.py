"""The random streams of a world: one for each source of faults, and one for each setting.

A source that draws one number more or less does not change the numbers of any other source. So a change to one
kind of fault leaves the schedules without that fault as they were.
"""

from collections.abc import Mapping
from math import nextafter
from random import Random
from typing import Any


class RandomStreams(dict[str, Random]):
    """Maps the name of a source to its generator, which depends only on that name and on ``seed``."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def __missing__(self, source: str) -> Random:
        self[source] = Random(f"{self._seed}/{source}")
        return self[source]


class FixedStreams(dict[str, Random]):
    """The streams of a script, in which nothing depends on chance or on the number of earlier draws.

    A fault happens only if its probability is 1. Each choice is the first option, unless ``choices`` contains a
    value for the source. Only identifiers still come from a generator.
    """

    def __init__(self, choices: Mapping[str, object]) -> None:
        self._choices = choices

    def __missing__(self, source: str) -> Random:
        self[source] = _FixedStream(source, self._choices)
        return self[source]


class _FixedStream(Random):
    def __init__(self, source: str, choices: Mapping[str, object]) -> None:
        super().__init__(source)
        self._source, self._choices = source, choices

    def random(self) -> float:
        return nextafter(1, 0)

    def choice(self, seq: Any) -> Any:
        return self._choices.get(self._source, seq[0])

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return 0 if stop is None else start

    def sample(self, population: Any, k: int, **_: Any) -> list[Any]:
        return list(population[:k])
