"""Records the lines that a process runs. During `make coverage`, every Python process runs this file as it starts.

Each source file has a map with one byte for each line, which all processes share in memory. The recorder of
coverage.py saves its data when a process exits, so it would lose the lines of every node that a test kills.
"""

import mmap
import sys
from functools import cache
from types import CodeType

_MAPS = __file__.removesuffix("tests/support/coverage_recorder.py") + "build/coverage/maps"


@cache
def _find_map(filename: str) -> mmap.mmap | None:
    """Find a map by the end of a source file's path, because some tests install a copy of a package."""
    while filename := filename.partition("/")[2]:
        try:
            with open(f"{_MAPS}/{filename}", "r+b") as file:  # noqa: PTH123
                return mmap.mmap(file.fileno(), 0, trackfd=False)
        except OSError:
            continue
    return None


def _on_start(code: CodeType, _offset: int) -> object:
    if _find_map(code.co_filename):
        sys.monitoring.set_local_events(sys.monitoring.COVERAGE_ID, code, sys.monitoring.events.LINE)
    return sys.monitoring.DISABLE


def _on_line(code: CodeType, number: int) -> object:
    if number < len(lines := _find_map(code.co_filename)):  # A mutant can be longer than its original.
        lines[number] = 1
    return sys.monitoring.DISABLE


if sys.monitoring.get_tool(sys.monitoring.COVERAGE_ID) is None:  # Python may read a .pth file twice.
    sys.monitoring.use_tool_id(sys.monitoring.COVERAGE_ID, "coverage_recorder")
    sys.monitoring.register_callback(sys.monitoring.COVERAGE_ID, sys.monitoring.events.PY_START, _on_start)
    sys.monitoring.register_callback(sys.monitoring.COVERAGE_ID, sys.monitoring.events.LINE, _on_line)
    sys.monitoring.set_events(sys.monitoring.COVERAGE_ID, sys.monitoring.events.PY_START)
