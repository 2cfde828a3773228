"""Aliases for gRPC's types, which are generic in its stubs but not at run time, and what both ends agree on."""

from collections.abc import Sequence
from typing import Any, TypeAlias

import grpc

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
"""What each method of a service is called with."""

Metadata: TypeAlias = "Sequence[tuple[str, str | bytes]]"
"""What a call carries besides its request."""

REQUEST_ID_KEY = "x-request-id"
"""Metadata that ties the log lines of one request together, at every node that it passes."""

PAYMENT_ID_ECHOED_MAX = 64
"""How many characters of an id come back with its refusal on a stream. A valid id has 36. An invalid one may have
millions, and its result may never be read."""
