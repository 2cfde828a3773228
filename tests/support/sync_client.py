"""Generate the blocking client's operations from the asyncio client's. With --check, fail if they are stale."""

import subprocess
import sys
import tempfile
from pathlib import Path

import unasync

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "client/interbank/async_operations.py"
TARGET = SOURCE.with_name("operations.py")

_HEADER = f'''# Generated from {SOURCE.name} by `make sync-client`. DO NOT EDIT.
"""Every operation of the blocking client."""
'''
_REPLACEMENTS = {
    "AbstractAsyncContextManager": "AbstractContextManager",
    "AsyncChannel": "Channel",
    "AsyncMethod": "Method",
    "AsyncOperations": "Operations",
    "AsyncRetrying": "Retrying",
    "AsyncStubs": "Stubs",
    "aclosing": "closing",
    "asyncio": "time",  # for `sleep`; mypy rejects any other use
}


def generate() -> str:
    """Return the text of operations.py."""
    with tempfile.TemporaryDirectory() as folder:
        unasync.unasync_files([str(SOURCE)], [unasync.Rule(str(SOURCE.parent), folder, _REPLACEMENTS)])
        code = Path(folder, SOURCE.name).read_text("utf-8")
    code = _HEADER + code[code.index("\nimport ") :]
    # Sort the renamed imports, and simplify the loops that only asynchronous code needs.
    code = _run_ruff(code, "check", "--select=I,UP028,C416", "--fix-only", "--unsafe-fixes")
    return _run_ruff(code, "format")


def _run_ruff(code: str, *arguments: str) -> str:
    command = [sys.executable, "-m", "ruff", *arguments, "--quiet", f"--stdin-filename={TARGET}"]
    return subprocess.check_output(command, input=code, encoding="utf-8", cwd=ROOT)


if __name__ == "__main__":
    if "--check" not in sys.argv:
        TARGET.write_text(generate(), "utf-8")
    elif TARGET.read_text("utf-8") != generate():
        sys.exit(f"{TARGET.relative_to(ROOT)} is stale: edit only {SOURCE.name}, and run `make sync-client`")
