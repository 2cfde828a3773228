"""Every process that serves, and the code that writes their databases. Nothing here reads cluster.yaml.

`gateway`, `bank`, `http_api` and `web` are programs, which take their settings as command-line options. `recovery`
rebuilds their databases, `node` runs the process of a gateway or a bank, and the other packages are shared.
docs/explanation/architecture.md has the map.
"""

import sys
from pathlib import Path

# The _vendor directory exists only in the server's wheel, where it contains a copy of the client library. It goes
# first on the import path, because a client library that is installed next to the server may belong to a different
# release.
if (_vendor := Path(__file__).with_name("_vendor")).is_dir():
    sys.path.insert(0, str(_vendor))
