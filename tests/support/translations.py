"""Updates the catalogues of the customers' pages and mails or, with --check, reports their problems."""

import re
import sys
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import jinja2
import lxml.html
from babel.messages import Catalog
from babel.messages.extract import extract_from_file
from babel.messages.pofile import read_po, write_po
from jinja2 import nodes

from interbank.declines import REASON_TEXTS
from nodes.presentation import mails
from nodes.web.base.i18n import LOCALES_FOLDER

CUSTOMER_PAGES = LOCALES_FOLDER.parent, LOCALES_FOLDER.parents[1] / "customers"
ENGLISH_ONLY = re.compile(r"\{# english #\}.*?(\{# endenglish #\}|\Z)", re.DOTALL)
"""Marks a part of a template that only staff and the demo's visitors see, or that is the same in all languages."""

_TEXT = (
    "//text()[not(ancestor::code or ancestor::script or ancestor::style or ancestor::*[@translate='no'])]"
    " | //@alt | //@title | //@placeholder | //@aria-label | //@data-label | //@hx-confirm"
    " | //@*[starts-with(name(), 'data-text-')] | //meta[@property]/@content"
)
_WORD = re.compile(r"[^\W\d_]{2}")
_PROSE = re.compile(r"^\W*[A-Z][a-z]+\b(?!-)|\b[a-z]+ [a-z]+ [a-z]+\b")
_PLACEHOLDER = re.compile(r"%(?:\(\w+\))?.?")
_MARKUP = re.compile(r'<[^>]*>|[<>"]')
_GETTEXT = "_", "gettext", "ngettext", "pgettext"


def _find_sources(pattern: str) -> list[Path]:
    return sorted(path for folder in CUSTOMER_PAGES for path in folder.rglob(pattern))


def extract() -> Catalog:
    """Return all messages that the customers' pages mark for translation, and the reasons for declines."""
    source, options = Catalog(), {"trimmed": "true", "newstyle_gettext": "true", "silent": "false"}
    for pattern, method in (("*.py", "python"), ("*.j2", "jinja2.ext:babel_extract")):
        for path in _find_sources(pattern):
            for _line, message, _comments, context in extract_from_file(method, path, options=options):
                source.add(message, context=context)
    for text in REASON_TEXTS.values():
        source.add(text)
    return source


def extract_mails() -> Catalog:
    """Return the messages of the mails, which have their own catalogues because the gateway sends them."""
    source = Catalog()
    for _line, message, _comments, _context in extract_from_file("python", mails.__file__):
        source.add(message)
    return source


def updated(path: Path, source: Catalog) -> Catalog:
    """Return the catalogue at ``path``, which may be an empty file, with exactly the messages of ``source``."""
    catalogue = read_po(BytesIO(path.read_bytes()), locale=path.stem, abort_invalid=True)
    catalogue.update(source, no_fuzzy_matching=True, update_creation_date=False)
    return catalogue


def serialize(catalogue: Catalog) -> bytes:
    """Return a catalogue without dates or locations, so that the file changes only when its messages change."""
    body = BytesIO()
    write_po(body, catalogue, width=0, no_location=True, omit_header=True, sort_output=True, ignore_obsolete=True)
    header = (
        f'msgid ""\nmsgstr ""\n"Language: {catalogue.locale}\\n"\n"Plural-Forms: {catalogue.plural_forms}\\n"\n'
        '"Content-Type: text/plain; charset=utf-8\\n"\n\n'
    )
    return (header.encode() + body.getvalue()).rstrip() + b"\n"


def catalogue_problems(catalogue: Catalog) -> Iterator[str]:
    """Describe each translation that is missing, or whose placeholders or markup differ from the English text."""
    for message in list(catalogue)[1:]:
        originals = message.id if message.pluralizable else [message.id]
        for text in message.string if message.pluralizable else [message.string]:
            if not text or message.fuzzy:
                yield f"no translation: {originals[0]}"
            elif all(set(_PLACEHOLDER.findall(text)) != set(_PLACEHOLDER.findall(form)) for form in originals):
                yield f"different placeholders: {text}"
            elif all(sorted(_MARKUP.findall(text)) != sorted(_MARKUP.findall(form)) for form in originals):
                yield f"different markup or straight quotation marks: {text}"  # Jinja does not escape translations


def unmarked_text(template: str) -> list[str]:
    """Return the text that a template would show without translating it.

    All text in the HTML is found. A string that is assigned, or passed to a macro, is found only if it looks like
    prose: it begins with a capitalized word, or contains three words.
    """
    tree = jinja2.Environment(extensions=["jinja2.ext.i18n"]).parse(ENGLISH_ONLY.sub("", template))
    html = lxml.html.document_fromstring("".join(_printed(tree)) + "<p>")
    found = [text for text in html.xpath(_TEXT) if _WORD.search(text) and not text.startswith("https://")]
    return [" ".join(text.split()) for text in (*found, *filter(_PROSE.search, _constants(tree)))]


def _printed(node: nodes.Node) -> Iterator[str]:
    """Yield the literal output of all branches of a template."""
    match node:
        case nodes.TemplateData(data=text) | nodes.Const(value=str(text)):
            yield text
        case nodes.Output() | nodes.Concat() | nodes.Or() | nodes.CondExpr():
            for child in node.iter_child_nodes(exclude=["test"]):
                yield from _printed(child)
        case nodes.Template() | nodes.Stmt():
            for child in node.iter_child_nodes(only=["body", "elif_", "else_"]):
                yield from _printed(child)


def _constants(node: nodes.Node) -> Iterator[str]:
    match node:
        case nodes.Const(value=str(text)):
            yield text
        case nodes.Filter(name="replace"):
            yield from _constants(node.node)
        case _:
            is_marked = isinstance(node, nodes.Call) and getattr(node.node, "name", "") in _GETTEXT
            for child in node.iter_child_nodes(exclude=["args"] if is_marked else []):
                yield from _constants(child)


def main() -> None:
    """Exit with the list of problems, if there are any."""
    sources, problems = {LOCALES_FOLDER: extract(), mails.LOCALES_FOLDER: extract_mails()}, []
    for path in sorted(path for folder in sources for path in folder.glob("*.po")):
        catalogue = updated(path, sources[path.parent])
        if "--check" not in sys.argv:
            path.write_bytes(serialize(catalogue))
        elif path.read_bytes() != serialize(catalogue):
            problems.append(f"{path.name}: out of date: run `make translations`")
        problems += [f"{path.name}: {problem}" for problem in catalogue_problems(catalogue)]
    for path in _find_sources("*.j2"):
        problems += [f"{path.name}: not marked: {text}" for text in unmarked_text(path.read_text("utf-8"))]
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
