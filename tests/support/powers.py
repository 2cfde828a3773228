"""A command prefix that makes file permissions apply to root as they do to other users."""

import os

WITHOUT_POWERS = ("setpriv", "--bounding-set", "-dac_override,-dac_read_search") if os.getuid() == 0 else ()
