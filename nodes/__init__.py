"""The cluster's programs: the gateway, the banks and the HTTP API."""

import sys
from pathlib import Path

# Only the server's wheel has this folder, with a copy of the client library. It comes first, because a library
# that is installed beside the server may be of another release.
if (_vendor := Path(__file__).with_name("_vendor")).is_dir():
    sys.path.insert(0, str(_vendor))
