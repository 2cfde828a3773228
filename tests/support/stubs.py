"""Generate the gRPC stubs from the .proto files or, with ``--check``, fail if they are out of date.

The first argument is a Python that has grpcio-tools. The type stub of each request also gets the type of its
response, in the form that nodes/rpc/calls.py describes.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

ROOT = Path(__file__).parents[2]
STUBS = ROOT / "client/interbank/v1"
_CURSORS = {"page_token", "before"}


def generate(python: str) -> dict[str, str]:
    """Return the text of each stub by its file name."""
    source = ROOT / "proto"
    plugins = Path(python).absolute().parent
    with tempfile.TemporaryDirectory() as made:
        command = [
            python, "-m", "grpc_tools.protoc", f"-I{source}", f"--python_out={made}", f"--grpc_python_out={made}",
            f"--plugin=protoc-gen-mypy={plugins / 'protoc-gen-mypy'}", f"--mypy_out=quiet:{made}",
            f"--plugin=protoc-gen-mypy_grpc={plugins / 'protoc-gen-mypy_grpc'}", f"--mypy_grpc_out=quiet:{made}",
            f"--descriptor_set_out={made}/descriptors", *map(str, sorted(source.rglob("*.proto"))),
        ]  # fmt: skip
        subprocess.run(command, check=True)
        stubs = {path.name: path.read_text() for path in Path(made).rglob("*.py*")}
        files = FileDescriptorSet.FromString(Path(made, "descriptors").read_bytes()).file
    for file in files:
        module = f"{Path(file.name).stem}_pb2"
        if file.service:
            stubs[f"{module}.pyi"] = _declare_responses(stubs[f"{module}.pyi"], file)
        else:
            del stubs[f"{module}_grpc.py"], stubs[f"{module}_grpc.pyi"]
    return stubs


def _declare_responses(stub: str, file: FileDescriptorProto) -> str:
    fields = {message.name: {field.name for field in message.field} for message in file.message_type}
    for method in (method for service in file.service for method in service.method):
        request, response = (name.rpartition(".")[2] for name in (method.input_type, method.output_type))
        if request not in fields or response not in fields:
            sys.exit(f"{file.name}: define the request and the response of {method.name} in this file")
        kinds = ["streamed" if method.server_streaming else "unary"]
        if fields[request] & _CURSORS and not method.server_streaming:
            kinds.append("paged")
        declarations = "".join(f"    def _{kind}_response(self) -> {response}: ...\n" for kind in kinds)
        constructor = stub.index("\n    def __init__(", stub.index(f"\nclass {request}(")) + 1
        stub = stub[:constructor] + declarations + stub[constructor:]
    return stub


def main(python: str, *options: str) -> None:
    fresh = generate(python)
    kept = {path.name: path.read_text() for path in STUBS.glob("*_pb2*.py*")}
    stale = sorted(name for name in {*fresh, *kept} if fresh.get(name) != kept.get(name))
    if stale and "--check" in options:
        sys.exit(f"stale stubs, run `make proto`: {', '.join(stale)}")
    for name in stale:
        if name in fresh:
            (STUBS / name).write_text(fresh[name])
        else:
            (STUBS / name).unlink()


if __name__ == "__main__":
    main(*sys.argv[1:])
