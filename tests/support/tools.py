"""Outside programs and downloads that some tests need. Without them a test is skipped, or in CI fails."""

import os
import shutil
from typing import NoReturn

import pytest


def skip_for_lack_of(what: str) -> NoReturn:
    if os.environ.get("REQUIRE_TOOLS"):
        pytest.fail(f"needs {what}, and REQUIRE_TOOLS is set", pytrace=False)
    pytest.skip(f"needs {what}")


def require_programs(*names: str) -> None:
    if missing := [name for name in names if shutil.which(name) is None]:
        skip_for_lack_of(f"{' and '.join(missing)} on the PATH")
