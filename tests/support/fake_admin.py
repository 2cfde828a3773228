"""A stand-in for the operator's connection to a node."""

from nodes.rpc.calls import find_method
from orchestrator.admin.connection import NodeConnection


class FakeAdmin:
    """Answers a request with the function that has the name of its RPC, which is a method or in ``rpcs``."""

    pages = NodeConnection.pages

    def __init__(self, **rpcs):
        vars(self).update(rpcs)

    def call(self, request, _timeout_s=None):
        return getattr(self, find_method(type(request)).name)(request)
