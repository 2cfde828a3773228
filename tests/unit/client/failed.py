"""An error as gRPC raises it."""

import grpc


class Failed(grpc.RpcError):
    """The error that ends a call with a blocking stub."""

    def __init__(self, code, details="", metadata=()):
        self._status = code, details, metadata

    def code(self):
        return self._status[0]

    def details(self):
        return self._status[1]

    def trailing_metadata(self):
        return self._status[2]
