"""Runs a command, and reports the functions and lines of the product that none of its processes has run.

`make coverage` calls this program with pytest's command line as its arguments.
"""

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from coverage import Coverage

_ROOT = Path(__file__).parents[2]
_OUTPUT = _ROOT / "build/coverage"
_PACKAGES = (
    "client/interbank",
    "integrations/shops/django-payments/payments_interbank",
    "integrations/shops/http-client/interbank_http",
    "nodes",
    "orchestrator",
)
_MAPS = {
    source: _OUTPUT / "maps" / source.relative_to((_ROOT / package).parent)
    for package in _PACKAGES
    for source in (_ROOT / package).rglob("*.py")
    if "_pb2" not in source.name
}
"""Where coverage_recorder.py marks the lines of each source file."""


def _record(command: list[str]) -> int:
    shutil.rmtree(_OUTPUT, ignore_errors=True)
    for source, path in _MAPS.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes(len(source.read_bytes().splitlines()) + 1))
    # Unlike an environment variable, a .pth file also reaches a process that starts with an empty environment.
    hooks = [
        site / "coverage_recorder.pth"
        for environment in (".venv", ".venv-peers")
        for site in _ROOT.glob(f"{environment}/lib/python3.{sys.version_info.minor}/site-packages")
    ]
    recorder = Path(__file__).with_name("coverage_recorder.py")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the hooks are removed
    try:
        for hook in hooks:
            hook.write_text(f"import sys; exec({recorder.read_text()!a}, {{'__file__': {str(recorder)!a}}})\n")
        return subprocess.call(command)
    finally:
        for hook in hooks:
            hook.unlink(missing_ok=True)


def _report() -> None:
    coverage = Coverage(data_file=None)
    for source, path in _MAPS.items():
        lines = [number for number, has_run in enumerate(path.read_bytes()) if has_run]
        coverage.get_data().add_lines({str(source): lines})
    percentage = coverage.json_report(outfile=str(_OUTPUT / "coverage.json"))
    is_called = {
        f"{path}:{function['start_line']} {name}": bool(function["executed_lines"])
        for path, file in json.loads((_OUTPUT / "coverage.json").read_text())["files"].items()
        for name, function in file["functions"].items()
        if name and function["summary"]["num_statements"]  # The methods of an interface have no statements.
    }
    never_called = [function for function in is_called if not is_called[function]]
    (_OUTPUT / "never-called.txt").write_text("".join(f"{function}\n" for function in never_called))
    print(f"{len(never_called)} of {len(is_called)} functions were never called: {_OUTPUT}/never-called.txt")
    coverage.html_report(directory=str(_OUTPUT / "html"))
    print(f"{percentage:.1f}% of the statements ran: {_OUTPUT}/html/index.html")


if __name__ == "__main__":
    exit_code = _record(sys.argv[1:])
    _report()
    sys.exit(exit_code)
