"""Checks self-contained HTML pages: one well-formed file that loads nothing else."""

import re
from html.parser import HTMLParser


class Page(HTMLParser):
    """Parses such a page, and fails for any other. Has its ``tags`` and all ``texts``."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags: set[str] = set()
        self.texts = ""
        self._open: list[str] = []
        self.feed(page)
        assert self._open == []
        assert not re.findall(r"url\(|@import|\bnan\b", page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert tag not in ("script", "img", "link", "iframe")
        assert not {"src", "href", "data", "action", "srcset"} & dict(attrs).keys()
        self.tags.add(tag)
        if tag != "meta":
            self._open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.texts += data
