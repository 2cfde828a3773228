"""Check that the stubs match the .proto files. The argument is a Python that has grpcio-tools."""

import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
_LEFT_OUT = {f"{name}_pb2_grpc.{suffix}" for name in ("access", "error_details") for suffix in ("py", "pyi")}
"""Generated for a file without a service. They are empty, and not kept."""


def find_stale(python: str) -> list[str]:
    """Generate the stubs elsewhere with this Python; return the names of those that differ."""
    source = ROOT / "proto"
    plugins = Path(python).absolute().parent
    with tempfile.TemporaryDirectory() as made:
        command = [
            python, "-m", "grpc_tools.protoc", f"-I{source}", f"--python_out={made}", f"--grpc_python_out={made}",
            f"--plugin=protoc-gen-mypy={plugins / 'protoc-gen-mypy'}", f"--mypy_out=quiet:{made}",
            f"--plugin=protoc-gen-mypy_grpc={plugins / 'protoc-gen-mypy_grpc'}", f"--mypy_grpc_out=quiet:{made}",
            *map(str, sorted(source.rglob("*.proto"))),
        ]  # fmt: skip
        subprocess.run(command, check=True)
        fresh = {path.name: path.read_text() for path in Path(made).rglob("*.py*") if path.name not in _LEFT_OUT}
    kept = {
        path.name: path.read_text()
        for path in (ROOT / "client/interbank").rglob("*_pb2*.py*")
        if "__pycache__" not in path.parts
    }
    return sorted(name for name in {*fresh, *kept} if fresh.get(name) != kept.get(name))


if __name__ == "__main__":
    stale = find_stale(sys.argv[1])
    sys.exit(f"stale stubs, run `make proto`: {', '.join(stale)}" if stale else 0)
