"""Adds the .proto files, which are outside this project's directory, to its sdist and its wheel."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_TARGET = "interbank/proto/interbank"


class ProtoHook(BuildHookInterface):  # type: ignore[type-arg]  # Its parameters vary with Hatchling's version.
    """A static ``force-include`` would fail when the wheel is built from the sdist."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # noqa: ARG002
        """Include the checkout's files, unless this is an unpacked sdist, which already has them."""
        if not Path(self.root, _TARGET).exists():
            build_data["force_include"][str(Path(self.root).parent / "proto/interbank")] = _TARGET
