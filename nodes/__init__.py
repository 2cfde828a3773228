"""The cluster's programs: the gateway, the banks and the HTTP API."""

import sys
from pathlib import Path

# The _vendor directory exists only in the server's wheel, where it contains a copy of the client library. It goes
# first on the import path, because a client library that is installed next to the server may belong to a different
# release.
if (_vendor := Path(__file__).with_name("_vendor")).is_dir():
    sys.path.insert(0, str(_vendor))
