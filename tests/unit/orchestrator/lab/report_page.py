"""Parses a report page, and checks that it is one well-formed file that loads nothing else."""

import json
from html.parser import HTMLParser


class ReportPage(HTMLParser):
    """A parsed page: its visible ``text``, and the data of its ``charts``."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.text = ""
        self.charts: list[dict] = []
        self._open: list[str] = []
        self.feed(html)
        assert self._open == []
        assert "var uPlot=" in html
        assert "url(" not in html
        assert "@import" not in html

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        assert not {"src", "href", "data", "action", "srcset"} & attributes.keys()
        if chart := attributes.get("data-chart"):
            self.charts.append(json.loads(chart))
        if tag != "meta":
            self._open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag

    def handle_data(self, data: str) -> None:
        if not {"script", "style"} & set(self._open):
            self.text += data
