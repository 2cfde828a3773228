"""The Sphinx configuration of the documentation site, which `make docs` builds into build/site.

The source directory is the root of the repository, so that the relative links in the Markdown pages work both on
the site and in a checkout.
"""

import re
import shutil
from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

import interbank

ROOT = Path(__file__).parents[2]

# The package imports its classes on first use, and autodoc documents only those that are already there.
for name in interbank.__all__:
    setattr(interbank, name, getattr(interbank, name))

project = "Secure Distributed Payment Gateway"
release = interbank.__version__
language = "en"  # The catalogue for en_GB lacks a plural form, which makes the search page raise an error.
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_click", "sphinx_copybutton"]

root_doc = "README"
# A pattern such as */README.md would also match the exports and clusters that a user has created in the checkout.
include_patterns = [
    "*.md",
    "docs/**.md",
    "integrations/**README.md",
    *(f"{directory}/README.md" for directory in ("certs", "client", "logs")),
]
exclude_patterns = [".*", "**/.*", "**/node_modules"]

myst_enable_extensions = ["html_image"]
myst_heading_anchors = 4
smartquotes = False  # They would turn an option such as --since into a dash and a word.
suppress_warnings = [
    "misc.highlighting_failure",  # The examples abbreviate long values with "...", which the strict lexers reject.
    "ref.python",  # Both client libraries have a class named Client, which makes a type annotation ambiguous.
]

default_role = "py:obj"
add_module_names = False
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
maximum_signature_line_length = 90
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_search_scorer = str(ROOT / "docs/site/scorer.js")
html_copy_source = False
html_show_copyright = False
html_use_index = False

copybutton_prompt_text = r"\$ |\w+> "
copybutton_prompt_is_regexp = True
copybutton_line_continuation_character = "\\"


def _toctree(entries: list[str], caption: str = "") -> str:
    options = [":hidden:", *[f":caption: {caption}"] * bool(caption)]
    return "\n".join(["", "```{toctree}", *options, *entries, "```", ""])


def _linked_pages(index: Path, text: str) -> list[str]:
    """Return the pages to which the list items of ``text`` link, as paths from the root."""
    items = "\n".join(re.findall(r"^- .*", text, re.MULTILINE))
    links = re.findall(r"\]\(([^)#]+\.md)\)", items)
    return [f"/{(index.parent / link).resolve().relative_to(ROOT)}" for link in links]


def _add_navigation(_app: Sphinx, name: str, source: list[str]) -> None:
    """Derive the sidebar from the two index pages, so that there is no second list of pages to maintain."""
    if name == root_doc:
        index = ROOT / "docs/README.md"
        source[0] += _toctree(["Overview <self>", "All guides </docs/README>"])
        for section in re.split(r"^## ", index.read_text(encoding="utf-8"), flags=re.MULTILINE)[1:]:
            source[0] += _toctree(_linked_pages(index, section), caption=section.partition("\n")[0])
    elif name == "docs/decisions/README":
        source[0] += _toctree(_linked_pages(ROOT / f"{name}.md", source[0]))
    elif name.endswith("/README"):  # A folder's README needs no entry in the sidebar.
        source[0] = f"---\norphan: true\n---\n{source[0]}"


def _add_files(app: Sphinx, error: Exception | None) -> None:
    """Add the front page, and the definitions of the APIs at addresses that a build script can rely on."""
    if error is None:
        shutil.copy(app.outdir / f"{root_doc}.html", app.outdir / "index.html")
        shutil.copy(ROOT / "client/interbank/openapi.json", app.outdir)
        shutil.make_archive(str(app.outdir / "proto"), "zip", ROOT, "proto/interbank")


def setup(app: Sphinx) -> None:
    """Register the languages that Pygments does not know, and the two hooks above."""
    for name in ("csv", "nft", "session"):
        app.add_lexer(name, TextLexer)
    app.connect("source-read", _add_navigation)
    app.connect("build-finished", _add_files)
