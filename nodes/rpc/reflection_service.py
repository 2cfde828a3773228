"""Server reflection, with which tools such as grpcurl call a node without having its .proto files."""

from collections.abc import Iterable
from typing import Any, cast

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_reflection.v1alpha import reflection


class _Pool:
    """The default descriptor pool, which also finds the file of a method, as the reflection protocol requires."""

    def __getattr__(self, name: str) -> object:
        return getattr(descriptor_pool.Default(), name)

    def FindFileContainingSymbol(self, symbol: str) -> FileDescriptor:
        pool = descriptor_pool.Default()
        try:
            return pool.FindFileContainingSymbol(symbol)
        except KeyError:
            return pool.FindMethodByName(symbol).containing_service.file


def reflection_service(services: Iterable[str]) -> object:
    """Return a servicer that lists ``services``, given by their full names, and itself."""
    return reflection.aio.ReflectionServicer([*services, reflection.SERVICE_NAME], cast(Any, _Pool()))
