"""The options of a console, as its own command line parses them."""

from nodes.web.main import main
from nodes.web.options import ConsoleOptions

_REQUIRED = "--listen=localhost:5080 --gateway=localhost:50052 --ca=ca --certificate=crt --key=key --log=-"


def console_options(*arguments: str) -> ConsoleOptions:
    """Parse ``arguments``, which are some options or a whole command line. Required options may be omitted."""
    if "nodes.web" in arguments:
        arguments = arguments[arguments.index("nodes.web") + 1 :]
    return ConsoleOptions(**main.make_context("console", [*_REQUIRED.split(), *arguments]).params)
