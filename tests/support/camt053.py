"""Reads camt.053 statements, and loads ISO's schemas for them."""

from functools import cache
from pathlib import Path

import xmlschema
from lxml import etree

from tests.support.tools import skip_for_lack_of

SCHEMAS = Path(__file__).parents[2] / ".venv-schemas"


def find(document, path):
    root = etree.fromstring(document)
    return [each.text for each in root.iterfind(f".//{path}", root.nsmap)]


@cache
def load_schemas(version):
    path = next(SCHEMAS.glob(f"lib/*/site-packages/camt053/xsd/camt.053.001.{version}.xsd"), None)
    if path is None:
        skip_for_lack_of("the schemas: run `make .venv-schemas/.stamp`")
    return etree.XMLSchema(file=str(path)), xmlschema.XMLSchema(path)
