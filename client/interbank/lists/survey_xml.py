"""Surveys an .xlsx or .ods file, which is a ZIP archive of XML documents."""

import io
from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from xml.parsers import expat
from zipfile import ZipFile, ZipInfo

from interbank.lists.number_formats import BUILT_IN_CODES, UNKNOWN, changes_text, infer_code
from interbank.lists.rows import Area, ListError, name_cell
from interbank.lists.survey import HEIGHT_MIN_PT, WIDTH_MIN, Survey, missing_value, password_needed, unknown_format
from interbank.sanitize import quote

_Attributes = dict[str, str]
_COMMENT = "office:annotation"
_ATTACHMENTS = _COMMENT, "draw:", "dr3d:"
_DEPTH_MAX = 100
"""A parser needs memory for each open element. Spreadsheets nest about ten."""
_LEGIBLE_MIN = {"width": WIDTH_MIN, "ht": HEIGHT_MIN_PT}
_DEFAULT_SIZES = {"width": "defaultColWidth", "ht": "defaultRowHeight"}
_LEGIBLE_MIN_PT = {"style:column-width": 5 * WIDTH_MIN, "style:row-height": HEIGHT_MIN_PT}
"""The same for an .ods file. A character is about five points wide."""
_POINTS = {"pt": 1, "mm": 72 / 25.4, "cm": 72 / 2.54, "in": 72}


def survey_archive(content: bytes, survey: Survey) -> None:
    """Pass the cells of all sheets to ``survey``."""
    with ZipFile(io.BytesIO(content)) as archive:
        survey.check_size(sum(part.file_size for part in archive.infolist()))
        parts = {part.filename.lower().replace("\\", "/"): part for part in archive.infolist()}
        manifest = parts.get("meta-inf/manifest.xml")
        if manifest and b"encryption-data" in archive.read(manifest):
            raise password_needed()
        if "xl/workbook.xml" in parts:
            _survey_xlsx(archive, parts, survey)
        elif "content.xml" in parts:
            sheets = _OdsSheets(survey)
            _parse(archive, parts["content.xml"], sheets.start, sheets.end, sheets.add_text)
        else:
            raise unknown_format()


def _parse(
    archive: ZipFile,
    part: ZipInfo | None,
    start: Callable[[str, _Attributes], None],
    end: Callable[[str], None] = lambda _: None,
    add_text: Callable[[str], None] | None = None,
) -> None:
    depth = 0

    def enter(tag: str, attributes: _Attributes) -> None:
        nonlocal depth
        if (depth := depth + 1) > _DEPTH_MAX:
            raise unknown_format()
        start(tag, attributes)

    def leave(tag: str) -> None:
        nonlocal depth
        depth -= 1
        end(tag)

    def refuse_doctype(*_: object) -> None:
        raise unknown_format()

    if part:
        parser = expat.ParserCreate()
        parser.buffer_text, parser.StartDoctypeDeclHandler = True, refuse_doctype
        parser.StartElementHandler, parser.EndElementHandler, parser.CharacterDataHandler = enter, leave, add_text
        with archive.open(part) as stream:
            while chunk := stream.read(2**16):
                parser.Parse(chunk)


@lru_cache(maxsize=256)
def _without_prefix(tag: str) -> str:
    return tag.rpartition(":")[2]


def _survey_xlsx(archive: ZipFile, parts: dict[str, ZipInfo], survey: Survey) -> None:
    book = _XlsxBook(survey)
    _parse(archive, parts["xl/workbook.xml"], book.start)
    _parse(archive, parts.get("xl/styles.xml"), book.start)
    formats = {str(style): book.format_codes.get(it, UNKNOWN) for style, it in enumerate(book.format_ids)}
    for name, part in parts.items():
        if "sheet" in name and name.endswith(".xml"):
            sheet = _XlsxSheet(survey, book, formats)
            _parse(archive, part, sheet.start, sheet.end, sheet.add_text)
    _parse(archive, parts.get("xl/sharedstrings.xml"), book.start, add_text=book.add_shared_text)
    survey.check_size(book.text_length)


class _XlsxBook:
    """What the sheets of an .xlsx file share."""

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self.format_codes = dict(BUILT_IN_CODES)
        self.format_ids: list[int] = []
        """The number format of each style."""
        self.rule_codes: list[str] = []
        """The number format that each style for conditional formatting sets, if any."""
        self.is_calculated = True
        """Programs that cannot calculate store 0 as every formula's value, and ask for a calculation."""
        self.text_uses = Counter[int]()
        self.text_length = 0
        self._section, self._text_index = "", -1

    def start(self, tag: str, attributes: _Attributes) -> None:
        match _without_prefix(tag):
            case "si":
                self._text_index += 1
            case "numFmts" | "cellStyleXfs" | "cellXfs" | "dxfs" as section:
                self._section = section
            case "numFmt" if self._section == "numFmts":
                self.format_codes[int(attributes["numFmtId"])] = attributes["formatCode"]
            case "dxf":
                self.rule_codes.append("")
            case "numFmt" if self._section == "dxfs":
                self.rule_codes[-1] = attributes["formatCode"]
            case "xf" if self._section == "cellXfs":
                self.format_ids.append(int(attributes.get("numFmtId", 0)))
            case "sheet":
                self._survey.list_sheet(next((it for name, it in attributes.items() if name.endswith(":id")), ""))
            case "calcPr":
                self.is_calculated = attributes.get("fullCalcOnLoad") not in ("1", "true")

    def add_shared_text(self, text: str) -> None:
        self.text_length += len(text) * self.text_uses[self._text_index]


class _XlsxSheet:
    def __init__(self, survey: Survey, book: _XlsxBook, formats: dict[str, str]) -> None:
        survey.start_sheet()
        self._survey, self._book, self._formats = survey, book, formats
        self._row = self._column = 0
        self._cell: _Attributes = {}
        self._tag = self._value = self._ruled_cells = ""
        self._has_formula = self._has_value = self._is_hidden = False
        self._default_sizes: _Attributes = {}

    def start(self, tag: str, attributes: _Attributes) -> None:
        self._tag = tag = _without_prefix(tag)
        if tag == "c":
            self._cell, self._value, self._has_formula, self._has_value = attributes, "", False, False
            if name := attributes.get("r"):
                letters = name.rstrip("0123456789")
                self._row, self._column = int(name[len(letters) :]), _column_number(letters)
            else:
                self._column += 1
        elif tag in ("v", "is"):
            self._has_value = True
        elif tag == "row":
            self._row, self._column = int(attributes.get("r", self._row + 1)), 0
            self._is_hidden = _is_hidden(self._default_sizes | attributes, "ht")
        elif tag == "col":
            is_hidden = _is_hidden(self._default_sizes | attributes, "width")
            self._survey.hide_columns(int(attributes["min"]), int(attributes["max"]), is_hidden=is_hidden)
        elif tag == "sheetFormatPr":
            self._default_sizes = {size: attributes.get(name, "") for size, name in _DEFAULT_SIZES.items()}
            self._survey.hide_columns(1, is_hidden=_is_hidden(self._default_sizes, "width"))
        elif tag == "f":
            self._has_formula = True
        elif tag == "conditionalFormatting":
            self._ruled_cells = attributes.get("sqref", "")
        elif tag == "cfRule" and (style := attributes.get("dxfId")):
            self._check_rule(self._book.rule_codes[int(style)])

    def _check_rule(self, code: str) -> None:
        if code.lower() not in ("", "general"):
            raise ListError(
                1,
                f"conditional formatting can change how the cells {quote(self._ruled_cells)} show their numbers:"
                " delete that rule, or its number format",
            )

    def add_text(self, text: str) -> None:
        if self._tag in ("v", "t"):
            self._value += text

    def end(self, tag: str) -> None:
        self._tag = ""
        if _without_prefix(tag) != "c":
            return
        kind, value = self._cell.get("t", "n"), self._value
        if self._has_formula:
            is_stored = bool(value) or (self._has_value and kind == "str")
            if not is_stored or (value in ("", "0") and not self._book.is_calculated):
                raise missing_value(self._row, self._column)
        if self._has_value:
            code = self._formats.get(self._cell.get("s", "0"), "")
            number_format = code if kind == "n" or changes_text(code) else ""
            self._survey.add_cell(
                self._row, self._column, number_format, is_filled=bool(value), is_hidden=self._is_hidden
            )
            if kind == "s" and value:
                self._book.text_uses[int(value)] += 1


def _is_hidden(attributes: _Attributes, size: str) -> bool:
    return attributes.get("hidden") in ("1", "true") or float(attributes.get(size) or "inf") < _LEGIBLE_MIN[size]


@lru_cache(maxsize=256)
def _column_number(letters: str) -> int:
    if not (letters.isascii() and letters.isalpha() and len(letters) <= 4):
        raise unknown_format()
    number = 0
    for letter in letters.upper():
        number = 26 * number + ord(letter) - ord("A") + 1
    return number


class _OdsSheets:
    """An .ods file stores equal neighbours once, and stores each number together with the text that shows it."""

    _CELLS = "table:table-cell", "table:covered-table-cell"

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._rows = self._columns = range(1, 1)
        self._cell: _Attributes = {}
        self._filled: list[tuple[range, str, bool]] = []
        self._shown, self._has_paragraph = "", False
        self._text_length, self._is_hidden = 0, False
        self._attachments: list[str] = []
        """The comments and the drawings in which the parser is. Their text is not the cell's."""
        self._has_text_box = False
        self._merged: list[Area] = []
        self._style, self._shut_styles = "", set[str]()

    def start(self, tag: str, attributes: _Attributes) -> None:
        if tag.startswith(_ATTACHMENTS):
            self._attachments.append(tag)
        elif tag == "text:s":
            self._count_text(int(attributes.get("text:c", 1)))
        elif tag == "text:p":
            self._has_paragraph |= not self._attachments
        elif tag in self._CELLS:
            self._cell, self._shown, self._has_paragraph, self._has_text_box = attributes, "", False, False
            self._columns = _following(self._columns, attributes.get("table:number-columns-repeated", "1"))
        elif tag.startswith("table:table"):
            self._start_table_part(tag, attributes)
        elif tag == "style:style":
            self._style = attributes.get("style:name", "")
        elif tag.startswith("style:table-") and _is_shut(attributes):
            self._shut_styles.add(self._style)

    def _start_table_part(self, tag: str, attributes: _Attributes) -> None:
        is_hidden = attributes.get("table:visibility", "visible") != "visible"
        is_hidden |= attributes.get("table:style-name") in self._shut_styles
        if tag == "table:table-row":
            self._rows = _following(self._rows, attributes.get("table:number-rows-repeated", "1"))
            self._columns, self._is_hidden = range(1, 1), is_hidden
        elif tag == "table:table-column":
            self._columns = _following(self._columns, attributes.get("table:number-columns-repeated", "1"))
            if is_hidden:
                self._survey.hide_columns(self._columns[0], self._columns[-1])
        elif tag == "table:table":
            if self._attachments:  # The library would mix its rows with the sheet's.
                raise unknown_format()
            self._survey.list_sheet(name := attributes.get("table:name", ""))
            self._survey.start_sheet()
            self._rows = self._columns = range(1, 1)
            self._merged = self._survey.merged[name] = []

    def add_text(self, text: str) -> None:
        if self._attachments:
            self._has_text_box |= self._attachments[0] != _COMMENT and not text.isspace()
        elif self._has_paragraph:
            self._shown += text

    def end(self, tag: str) -> None:
        if tag.startswith(_ATTACHMENTS):
            self._attachments.pop()
        elif tag in self._CELLS:
            self._end_cell()
            self._has_paragraph = False
        elif tag == "table:table-row" and self._filled:
            for row in self._rows:
                for columns, number_format, is_filled in self._filled:
                    for column in columns:
                        self._survey.add_cell(
                            row, column, number_format, is_filled=is_filled, is_hidden=self._is_hidden
                        )
            self._filled.clear()

    def _end_cell(self) -> None:
        cell, shown = self._cell, self._shown.strip()
        kind, value = cell.get("office:value-type"), cell.get("office:value")
        if "table:formula" in cell and not (self._has_paragraph or any(name.endswith("value") for name in cell)):
            raise missing_value(self._rows.start, self._columns.start)
        height, width = (int(cell.get(f"table:number-{side}-spanned", 1)) for side in ("rows", "columns"))
        if height > 1 or width > 1:
            rows, columns = self._rows, self._columns
            self._merged.append(
                Area(range(rows.start, rows[-1] + height), range(columns.start, columns[-1] + width))
            )
        if not (kind or value):
            return
        if self._has_text_box and kind == "string":  # The library would join the two texts.
            place = name_cell(self._rows.start, self._columns.start)
            problem = f"a drawing with text is anchored to the cell {place}: delete it, or anchor it to the page"
            raise ListError(self._rows.start, problem)
        number_format = ""
        if kind == "percentage":
            number_format = "0%"
        elif value and shown != value and (shown or self._has_paragraph or "calcext:value-type" in cell):
            number_format = infer_code(shown, float(value))  # Only a program leaves out what a number looks like.
        elif kind == "string" and (self._has_paragraph or "calcext:value-type" in cell):
            is_shown = "".join(cell.get("office:string-value", shown).split()) == "".join(shown.split())
            number_format = "" if is_shown else ";;;"
        self._survey.add_cell(self._rows[-1], self._columns[-1], is_filled=False)  # the far corner of a repetition
        self._count_text(len(shown) + len(cell.get("office:string-value", "")))
        self._filled.append((self._columns, number_format, bool(shown or value or number_format)))

    def _count_text(self, length: int) -> None:
        self._text_length += length * len(self._rows) * len(self._columns)
        self._survey.check_size(self._text_length)


def _is_shut(properties: _Attributes) -> bool:
    sizes = ((properties.get(name, ""), least) for name, least in _LEGIBLE_MIN_PT.items())
    return any(size[-2:] in _POINTS and float(size[:-2]) * _POINTS[size[-2:]] < least for size, least in sizes)


def _following(previous: range, count: str) -> range:
    return range(previous.stop, previous.stop + max(1, int(count)))
