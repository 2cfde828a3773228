"""The command blocks of a guide, which the tests run as they are written."""

import re
import textwrap
from collections.abc import Mapping

from tests.deployments.rig import ROOT, Host

_HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]+)$|^ *```(?P<language>\w*)[^\n]*\n(?P<text>.*?)^ *```$", re.MULTILINE | re.DOTALL
)
_PROMPTED_COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*\n)", re.MULTILINE)


class Guide:
    """A Markdown file. ``replace`` maps its example values, such as host names, to the test's."""

    def __init__(self, path: str, replace: Mapping[str, str] | None = None) -> None:
        self._path = path
        self._replace = dict(replace or {})
        self._blocks: dict[tuple[str, str], list[str]] = {}
        self._used: set[str] = set()
        heading = ""
        for match in _HEADING_OR_BLOCK.finditer((ROOT / path).read_text()):
            if match["heading"]:
                heading = match["heading"]
                continue
            language, text = match["language"], textwrap.dedent(match["text"])
            if language == "console":
                text = "".join(_PROMPTED_COMMAND.findall(text))
            self._blocks.setdefault((heading, "sh" if language in ("bash", "console") else language), []).append(
                text
            )

    def blocks(self, heading: str, language: str = "sh") -> list[str]:
        """Return the blocks between a heading and the next one. "sh" includes the commands of console blocks."""
        return self._take(heading, language, (), {})

    def run(
        self,
        host: Host,
        heading: str,
        *indexes: int,
        cwd: str = "/root",
        env: Mapping[str, str] | None = None,
        replace: Mapping[str, str] | None = None,
        timeout: float = 600,
    ) -> str:
        """Run a section's command blocks, or those with the given indexes, as one script. Return its output."""
        return host.run("".join(self._take(heading, "sh", indexes, replace or {})), cwd, env, timeout)

    def unused(self) -> list[str]:
        """Return the command blocks that this object has neither run nor returned."""
        commands = [text for (_, language), texts in self._blocks.items() if language == "sh" for text in texts]
        return [text for text in commands if text not in self._used]

    def _take(
        self, heading: str, language: str, indexes: tuple[int, ...], replace: Mapping[str, str]
    ) -> list[str]:
        section = self._blocks.get((heading, language))
        assert section, f"{self._path} has no {language} block under the heading {heading!r}"
        texts = [section[index] for index in indexes] or list(section)
        self._used.update(texts)
        for example, value in {**self._replace, **replace}.items():
            texts = [text.replace(example, value) for text in texts]
        return texts
