"""Finds the fields that people type into, both in the templates and on the pages that those render.

`MarkFields` gives each field the attribute ``data-source``, which names its template and its line. A test can
therefore tell which of the templates' fields it has never seen.
"""

import re
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path

import lxml.html
from jinja2.ext import Extension

import nodes.web
from tests.support.pages import Page

# Many forms have only the field Reason, which they get from a macro. So each use of that macro counts as a field.
_FIELD = re.compile(
    r"""<(?:textarea|input)\b(?![^>]*type="(?:hidden|checkbox|radio)")(?=[^>]*\bname=)|(?=\{\{ parts\.confirm\()"""
)


def _source(name: str, match: re.Match[str]) -> str:
    line = match.string.count("\n", 0, match.start()) + 1
    return f"{name}:{line}"


class MarkFields(Extension):
    """Adds ``data-source`` to each field of a template."""

    def preprocess(self, source, name, filename=None):
        def mark(match):
            attribute = f'data-source="{_source(name, match)}"'
            return f"{match[0]} {attribute}" if match[0] else f"<i {attribute}></i>"

        return _FIELD.sub(mark, source)


def list_sources() -> set[str]:
    """Return the ``data-source`` of every field in the console's templates."""
    templates = Path(nodes.web.__file__).parent.rglob("*.j2")
    return {_source(path.name, match) for path in templates for match in _FIELD.finditer(path.read_text())}


class TypedForm:
    """A form on a ``page``, in which each field has its value from ``valid``, or else the page's own value.

    A value in bytes is the content of a file.
    """

    def __init__(self, page: Page, element: lxml.html.FormElement, valid: dict[str, object]) -> None:
        self.page, self.element, self.valid = page, element, valid
        self.method = "POST" if element.get("hx-post") else element.method
        self.url = element.get("hx-post") or element.action or page.response.url.path
        self.sources = frozenset(marked.get("data-source") for marked in element.cssselect("[data-source]"))
        self.fields = {field.name: field for field in element.cssselect("[name][data-source]")}
        self.values: dict[str, object] = {}
        for name, value in element.form_values():
            self.values.setdefault(name, []).append(value or "")
        for button in element.cssselect("button[name]")[:1]:
            self.values[button.get("name")] = button.get("value")
        names = {field.get("name") for field in element.cssselect("[name]:not([type=hidden])")}
        self.values |= {name: value for name, value in valid.items() if name in names}

    def __repr__(self) -> str:
        return f"{self.method} {self.url}"

    def submit(self, language: str = "en", **changes: object) -> Page:
        """Send the form as a browser does, with ``changes`` for this time only."""
        values, headers = self.values | changes, {"Accept": "text/html", "Accept-Language": language}
        if self.element.get("hx-post"):
            headers["HX-Request"] = "true"
        if self.method == "GET":
            return self.page.visitor.request("GET", self.url, params=values, headers=headers)
        uploads = [name for name, field in self.fields.items() if field.get("type") == "file"]
        files = {name: ("upload", values.pop(name, b"")) for name in uploads}
        return self.page.visitor.request("POST", self.url, data=values, files=files or None, headers=headers)

    def with_answer(self) -> TypedForm:
        """Submit the form, and return it with the fields that the answer adds, such as those of a preview."""
        element = deepcopy(self.element)
        element.cssselect(".answer")[0].extend(self.submit().select("body > *"))
        return TypedForm(self.page, element, self.valid)


def find_forms(page: Page, valid: dict[str, object]) -> Iterator[TypedForm]:
    """Yield each form of a page that has a field to type into."""
    for element in page.select("form:has([data-source])"):
        yield TypedForm(page, element, valid)
