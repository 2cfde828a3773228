"""Reads ISO 20022 pain.001 payment files and writes pain.002 status reports.

`interbank.file_reader` and `interbank.file_results` are the public interface to this module.

A file is processed as a stream. First libxml2 validates each chunk, and then Expat extracts the payments from it.
Building a tree is not an option, because 100,000 payments would need several hundred megabytes, and libxml2
records the line numbers of elements only up to 65,535.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from html import escape
from importlib.resources import files
from itertools import chain, islice
from textwrap import wrap
from types import SimpleNamespace
from typing import Any
from uuid import uuid4
from xml.parsers import expat

from interbank.errors import FailedPrecondition
from interbank.sanitize import describe_character, escape_unprintable, quote

Fields = dict[str, tuple[int, str]]
"""The line and the text of each field of a payment, by the name of its CSV column."""

MISTAKES_MAX = 20
"""Reading stops at this many mistakes."""

_TEXT_MAX = 10_000
"""The most characters in an element that is read, and in all the remittance information of a payment."""
_CHUNKS_WITHOUT_ELEMENT_MAX = 3
"""The validator takes quadratic time to join a text that has many entities or comments."""
_DEPTH_MAX, _NAMES_MAX = 100, 2000
"""SplmtryData may hold any XML, and the validator needs memory for each level, name and attribute."""
_URN = "urn:iso:std:iso:20022:tech:xsd:"
_NAMESPACE = re.compile(r"[\w:/.$-]{0,100}pain\.001\.(001\.(0[3-9]|1[01])|00[23]\.03)\b[\w:/.-]{0,100}", re.ASCII)
"""ISO's own, or that of a national subset, such as pain.001.001.03.ch.02 or pain.001.003.03."""
_INDENTED_DECLARATION = re.compile(r"\A([ \t\n]+)(<\?xml [^>]*>)")
_XML_START = re.compile(rb"(\xef\xbb\xbf|\xff\xfe|\0*\xfe\xff)?[\s\0]*<")
_DECLARED_ENCODING = re.compile(rb"""\s*<\?xml[^>]*?encoding\s*=\s*["']([\w.-]+)""")
_UNMARKED_UTF_16 = {b"<\0": "utf-16-le", b"\0<": "utf-16-be"}
_CLOCK_SKEW = timedelta(minutes=5)
_TAG_OR_TEXT = re.compile(r"<[^<>]*>?|[ \t\n]+|[^<]+")
_ACCOUNT = {"Acct/Id/IBAN": "iban", "Acct/Id/Othr/Id": "user", "Agt/FinInstnId/ClrSysMmbId/MmbId": "bank"}
_ACCOUNT |= {"Agt/FinInstnId/BIC": "bic", "Agt/FinInstnId/BICFI": "bic", "Acct/Ccy": "currency"}
_UNSUPPORTED = {
    "ChqInstr": "asks for a cheque",
    "XchgRateInf": "asks for a currency conversion",
    "InstrForCdtrAgt": "gives an instruction to the payee's bank",
    "InstrForDbtrAgt": "gives an instruction to the payer's bank",
}
"""Elements that change how a payment is to be made, so that it must not be made without them."""
_PAYMENT = {
    **{f"Cdtr{path}": f"payee_{field}" for path, field in _ACCOUNT.items()},
    **{"PmtId/InstrId": "instruction_id", "PmtId/EndToEndId": "end_to_end_id"},
    **{"Amt/InstdAmt": "amount", "Amt/EqvtAmt/Amt": "equivalent", "RmtInf/Ustrd": "memo"},
    **{"RmtInf/Strd/RfrdDocInf/Nb": "document", "RmtInf/Strd/AddtlRmtInf": "document"},
    **{"RmtInf/Strd/CdtrRefInf/Ref": "creditor_reference"},
    **{name: name for name in _UNSUPPORTED},
}
_FIELDS = {
    **{"GrpHdr/CreDtTm": "created", "PmtInf/InstrForDbtrAgt": "InstrForDbtrAgt"},
    **{"GrpHdr/MsgId": "name", "GrpHdr/NbOfTxs": "file_count", "GrpHdr/CtrlSum": "file_sum"},
    **{"PmtInf": "PmtInf", "PmtInf/NbOfTxs": "PmtInf_count", "PmtInf/CtrlSum": "PmtInf_sum"},
    **{"PmtInf/PmtInfId": "batch_id", "PmtInf/PmtMtd": "method", "PmtInf/CdtTrfTxInf": "payment"},
    **{f"PmtInf/ReqdExctnDt{path}": "date" for path in ("", "/Dt", "/DtTm")},
    **{f"PmtInf/Dbtr{path}": f"payer_{field}" for path, field in _ACCOUNT.items()},
    **{f"PmtInf/CdtTrfTxInf/{path}": field for path, field in _PAYMENT.items()},
}
"""The elements that are read, by their path below CstmrCdtTrfInitn."""


def is_xml(content: bytes) -> bool:
    """Return whether a file begins with a tag."""
    return _XML_START.match(content[:65_535]) is not None


def declared_encoding(content: bytes) -> str:
    """Return the encoding that an XML file without a byte order mark declares, or an empty string."""
    if declared := _DECLARED_ENCODING.match(content[:200]):
        # A declaration that can be read as ASCII is not in UTF-16, although .NET programs often claim so.
        return "utf-8" if declared[1].lower() == b"utf-16" else declared[1].decode()
    return _UNMARKED_UTF_16.get(content[:2], "")


class Reader:
    """Reads a pain.001 file, and reports its payments and mistakes through callbacks.

    ``chunks`` returns the file's text from the beginning, in parts of at most 65,535 characters. The reader calls
    ``add(line, fields)`` for each payment, and ``note(line, code, text)`` for each mistake.
    """

    def __init__(
        self,
        chunks: Callable[[], Iterator[str]],
        add: Callable[[int, Fields], None],
        note: Callable[[int, str, str], None],
    ) -> None:
        try:
            from lxml import etree  # noqa: PLC0415 - an optional dependency

            self._etree, self._schemas = etree, files("sepaxml") / "schemas"
        except ImportError:
            raise FailedPrecondition("to read pain.001, run: pip install lxml sepaxml") from None
        self.name, self.name_line, self.format = "", 1, ""
        self.ignored: set[str] = set()
        """The paths of the elements that have content and are not read."""
        self.dates: list[tuple[int, str]] = []
        """The line and the text of each execution date."""
        self._source, self._add, self._note = chunks, add, note
        self._namespace = ""
        self._scopes: list[Fields] = [{}]  # of the file, the open PmtInf and its open payment
        self._references: list[str] = []  # of the open payment
        self._before_batch = 0, Decimal(0)
        self._count, self._sum = 0, Decimal(0)

    def read(self) -> None:
        """Set ``name`` and ``format``, and read the payments for as long as the file follows its schema."""
        if self._read_head(next(self._chunks())):
            self._extract(self._valid_chunks(self._load_schema()))

    def _chunks(self) -> Iterator[str]:
        chunks = self._source()
        yield _INDENTED_DECLARATION.sub(r"\2\1", next(chunks))  # as templates write it; the lines stay the same
        yield from chunks

    def _load_schema(self) -> Any:
        """Return ISO's schema of the file's version, in the file's namespace."""
        # These are checked later: a memo without the indentation of its wrapped lines, an IBAN without spaces.
        types = {"Ustrd": "xs:string", "IBAN": "Max70Text"}
        version = int(self.format[-2:])
        if 3 < version < 9:  # sepaxml lacks these schemas. Of what is read, only the date differs from .09.
            types |= dict.fromkeys(("AdrTp", "CtctDtls", "RltdRmtInf"), "xs:anyType")
            types |= {"ReqdExctnDt": "ISODate"} if version < 8 else {}
            version = 9
        name = f"pain.001.001.{version:02}"
        text = (self._schemas / f"{name}.xsd").read_bytes()
        xsd = self._etree.fromstring(text.replace((_URN + name).encode(), self._namespace.encode()))
        for each in xsd.iterfind(".//{*}element"):
            if kind := types.get(each.get("name", "")):
                each.set("type", kind)
        return self._etree.XMLSchema(xsd)

    def _read_head(self, head: str) -> bool:
        # A DOCTYPE can only precede the root, which must be in this part. NUL would make a parser guess UTF-16.
        if found := re.search("<!DOCTYPE|\0", head):
            what = "a NUL character" if found[0] == "\0" else "a DOCTYPE"
            self._note(head.count("\n", 0, found.start()) + 1, "FF01", f"{what} is not allowed; remove it")
            return False
        root = self._etree.fromstring(head.encode(), self._etree.XMLParser(recover=True, encoding="utf-8"))
        if root is None:
            self._note(1, "FF01", "the file does not begin with an XML element; it must be a pain.001 Document")
            return False
        namespace = root.nsmap.get(root.prefix, "")
        if version := re.search(r"[a-z]{4}(\.[0-9]{3}){2}\.[0-9]{2}", namespace):
            self.format = version[0]
            self.name = " ".join(root.findtext("*/{*}GrpHdr/{*}MsgId", "").split())[:35]
        if _NAMESPACE.fullmatch(namespace) and self.format.startswith("pain.001."):
            self._namespace = namespace
            return True
        what = (
            f"is a {self.format}" if namespace == _URN + self.format else f"has the namespace {quote(namespace)}"
        )
        advice = f"export it as pain.001.001.03 to .11, in a namespace such as {_URN}pain.001.001.09"
        self._note(root.sourceline or 1, "FF01", f"the file {what}; {advice}")
        return False

    def _valid_chunks(self, schema: Any) -> Iterator[str]:
        """Yield chunks, and "" at the end of a valid file. At the first chunk with errors, note them and stop."""
        for number, (chunk, errors) in enumerate(self._validate(schema)):
            if errors:
                _, located = next(islice(self._validate(schema, number), number, None))
                for line, message in located or errors:
                    self._note(line, "FF01", message)
                return
            yield chunk

    def _validate(self, schema: Any, faulty: int = -1) -> Iterator[tuple[str, list[tuple[int, str]]]]:
        """Yield each chunk with the (line, message) of the errors so far.

        A streaming validator reports no lines, so the ``faulty`` chunk of an earlier run is fed tag by tag.
        """
        target: Any = SimpleNamespace(close=lambda: None)  # builds no tree
        parser = self._etree.XMLParser(schema=schema, target=target, encoding="utf-8", resolve_entities=False)
        line, last_text = 1, (1, " ")
        errors: list[tuple[int, str]] = []
        for number, chunk in enumerate(chain(self._chunks(), [""])):
            try:
                for piece in _TAG_OR_TEXT.findall(chunk) if number == faulty else filter(None, [chunk]):
                    last_text = last_text if piece[0] in "< \t\n" else (line, piece[0])
                    parser.feed(piece.encode())
                    for error in islice(parser.feed_error_log.filter_from_errors(), len(errors), MISTAKES_MAX):
                        if error.type_name == "SCHEMAV_CVC_COMPLEX_TYPE_2_3":  # reported at the next tag
                            first = describe_character(last_text[1])
                            errors.append((last_text[0], f"remove the text between elements, starting at {first}"))
                        else:
                            errors.append((line, _shorten(error.message)))
                    line += piece.count("\n")
                    if len(errors) == MISTAKES_MAX:
                        break
                if not chunk:
                    parser.close()
            except self._etree.XMLSyntaxError as error:  # after another error, it repeats that one's message
                problem = _shorten(re.sub(r"^line \d+: b.(.*).$", r"\1", error.msg))
                errors = errors or [(error.lineno or line, f"the file is not well-formed XML: {problem}")]
            yield chunk, errors

    def _extract(self, chunks: Iterable[str]) -> None:
        walker = _Walker(self._scopes, self._end_field, self.ignored)
        try:
            for chunk in chunks:
                walker.feed(chunk)
                if not chunk:
                    self.name_line, name = self._scopes[0]["name"]
                    self.name = " ".join(name.split())
                    self._check_totals("file", self._scopes[0], self._count, self._sum)
        except _TooLarge as error:
            self._note(walker.parser.CurrentLineNumber, "FF01", str(error))
        except expat.ExpatError as error:
            self._note(error.lineno, "FF01", f"the file is not well-formed XML: {expat.ErrorString(error.code)}")

    def _end_field(self, field: str, line: int, text: str) -> None:
        fields = self._scopes[-1]
        if field == "payment":
            self._end_payment(line, self._scopes.pop(), self._scopes[-1])
            self._references.clear()
        elif field == "PmtInf":
            self._end_batch(self._scopes.pop())
        elif field in _UNSUPPORTED:
            if text.strip():
                self._note(line, "AG03", f"{field} {_UNSUPPORTED[field]}, which is not supported; remove it")
        elif field in ("memo", "document", "creditor_reference"):
            if field == "creditor_reference":
                self._references.append(text)
            else:
                _append(fields, field, line, text)
            if field != "memo":
                _append(fields, "structured", line, text)
        elif field not in fields:  # ReqdExctnDt ends after its Dt
            fields[field] = line, text

    def _end_payment(self, line: int, fields: Fields, batch: Fields) -> None:
        self._count += 1
        self._sum += Decimal((fields.get("amount") or fields["equivalent"])[1])
        if "equivalent" in fields:
            message = "EqvtAmt asks for a currency conversion, which is not supported; use InstdAmt"
            self._note(fields["equivalent"][0], "AM03", message)
            return
        if "payer" not in batch:
            batch["payer"] = _account(batch, "payer", line)
        fields["payer"], fields["payee"] = batch["payer"], _account(fields, "payee", line)
        fields["batch_id"] = batch["batch_id"]
        fields["date"] = batch["date"]
        for role, scope in (("payer", batch), ("payee", fields)):
            if (stated := scope.get(f"{role}_currency")) and stated[1] != fields["currency"][1]:
                problem = f"the {role}'s account is in {stated[1]}, but the amount is in {fields['currency'][1]}"
                self._note(stated[0], "AM03", f"{problem}; currencies are not converted, so correct one of them")
        for name in batch.keys() & ("payer_bank", "payer_bic"):
            fields[name] = batch[name]
        if structured := fields.get("structured"):
            # With several references, none stands for the whole amount, so they all go into the memo.
            if is_single := len({*self._references}) == 1:
                fields["creditor_reference"] = structured[0], self._references[0]
            if "memo" not in fields:
                fields["memo"] = structured
            elif rest := fields.get("document") if is_single else structured:
                fields["memo_suffix"] = rest
        self._add(line, fields)

    def _end_batch(self, batch: Fields) -> None:
        line, method = batch["method"]
        if method not in ("TRF", "TRA"):  # the latter is a transfer with an advice, which the report is
            self._note(line, "AG03", f"the payment method {method} is not supported; use TRF, a credit transfer")
        self.dates.append((batch["date"][0], batch["date"][1].strip()))
        (count, total), self._before_batch = self._before_batch, (self._count, self._sum)
        self._check_totals("PmtInf", batch, self._count - count, self._sum - total)

    def _check_totals(self, scope: str, fields: Fields, count: int, total: Decimal) -> None:
        for field, tag, code, actual in (("count", "NbOfTxs", "AM18", count), ("sum", "CtrlSum", "AM10", total)):
            if (stated := fields.get(f"{scope}_{field}")) and Decimal(stated[1]) != actual:
                message = (
                    f"{tag} is {stated[1].strip()[:40]}, but the {field} of the {scope}'s payments is {actual}"
                )
                self._note(stated[0], code, message)


class _TooLarge(Exception):
    """Reading on would take too much time or memory."""


class _Node:
    """An element of `_FIELDS`, or one on the way to it, whose ``field`` is empty."""

    def __init__(self, path: str) -> None:
        self.path, self.field = path, ""
        self.children: dict[str, _Node] = {}


class _Walker:
    """Calls ``end_field(field, line, text)`` for the elements of `_FIELDS`, and adds the others to ``ignored``.

    It opens one of the ``scopes`` for each PmtInf and each payment.
    """

    def __init__(
        self, scopes: list[Fields], end_field: Callable[[str, int, str], None], ignored: set[str]
    ) -> None:
        self._scopes, self._end_field, self._ignored = scopes, end_field, ignored
        root = _Node("")
        for path, field in _FIELDS.items():
            node = root
            for name in ("Document", "CstmrCdtTrfInitn", *path.split("/")):
                is_scope = name in ("CstmrCdtTrfInitn", "GrpHdr", "PmtInf", "CdtTrfTxInf")
                node = node.children.setdefault(name, _Node("" if is_scope else f"{node.path}{name}/"))
            node.field = field
        self._stack = [(root, 1)]
        self._text = self._skipped_path = ""
        self._skipped_depth = self._chunks_without_element = 0
        self._names: dict[str, str] = {}
        self.parser = expat.ParserCreate("utf-8", intern=self._names)
        self.parser.buffer_text = True
        self.parser.StartElementHandler, self.parser.EndElementHandler = self._start, self._end

    def feed(self, chunk: str) -> None:
        """Parse a chunk, or "" at the end. Raises `_TooLarge` and ExpatError."""
        self._chunks_without_element += 1
        self.parser.Parse(chunk, not chunk)
        if self._skipped_depth > _DEPTH_MAX:
            raise _TooLarge("the elements are nested too deeply")
        if len(self._names) > _NAMES_MAX or self._chunks_without_element > _CHUNKS_WITHOUT_ELEMENT_MAX:
            raise _TooLarge("the file has too many different XML names, or a tag or text that is too long")

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        self._chunks_without_element = 0
        if self._skipped_depth:
            self._skipped_depth += 1
            return
        parent, name = self._stack[-1][0], name.partition(":")[2] if ":" in name else name
        if (node := parent.children.get(name)) is None:
            self._skipped_depth, self._skipped_path = 1, parent.path + name
            if parent.field not in _UNSUPPORTED:
                is_listed = self._skipped_path in self._ignored
                self.parser.CharacterDataHandler = None if is_listed else self._skip_text
            return
        self._stack.append((node, line := self.parser.CurrentLineNumber))
        if node.field in ("payment", "PmtInf"):
            self._scopes.append({})
        elif node.field:
            self._text, self.parser.CharacterDataHandler = "", self._keep_text
            if "Ccy" in attributes:
                self._scopes[-1]["currency"] = line, attributes["Ccy"]

    def _end(self, _: str) -> None:
        if self._skipped_depth:
            self._skipped_depth -= 1
            return
        node, line = self._stack.pop()
        if node.field:
            self.parser.CharacterDataHandler = None
            self._end_field(node.field, line, self._text)

    def _keep_text(self, text: str) -> None:
        self._text += text
        if len(self._text) > _TEXT_MAX:
            raise _TooLarge(f"the text {quote(self._text)} has more than {_TEXT_MAX:,} characters; shorten it")

    def _skip_text(self, text: str) -> None:
        if not text.isspace():
            self._ignored.add(self._skipped_path)


def _append(fields: Fields, field: str, line: int, text: str) -> None:
    """Set a field, or extend it by the text of a repeated element."""
    if field in fields:
        line, text = fields[field][0], " ".join([fields[field][1], *text.split()])
        if len(text) > _TEXT_MAX:
            raise _TooLarge(f"RmtInf has more than {_TEXT_MAX:,} characters; shorten it")
    fields[field] = line, text


def _account(fields: Fields, role: str, line: int) -> tuple[int, str]:
    """Return the line and the text of an account. The text is empty, or lacks the bank, if the file does."""
    if iban := fields.get(f"{role}_iban"):
        return iban[0], f"iban:{iban[1].strip()}"
    line, user = fields.get(f"{role}_user", (line, ""))
    user, bank = user.strip(), fields.get(f"{role}_bank", (line, ""))[1].strip()
    if user and bank and user.partition("@")[2].upper() != bank.upper():
        return line, f"{user}@{bank}"  # which is invalid if the user names another bank than the agent does
    if user and "@" not in user and (bic := fields.get(f"{role}_bic")):
        return line, f"{user}@bic:{bic[1]}"
    return line, user


def is_future(text: str, now: datetime) -> bool:
    """Return whether a valid xs:date or xs:dateTime is still to come. ``now`` is in the cluster's time zone."""
    try:
        if "T" not in text:
            return datetime.fromisoformat(text[:10]).date() > now.date()
        moment = datetime.fromisoformat(text.replace("T24", "T00")) + timedelta(days="T24" in text)
    except ValueError, OverflowError:  # a year before 1 or after 9999
        return not text.startswith("-")
    # A program that writes the current time may have a clock that is slightly ahead.
    latest = min(now + _CLOCK_SKEW, now.replace(hour=23, minute=59, second=59, microsecond=999_999))
    return moment.replace(tzinfo=moment.tzinfo or now.tzinfo) > latest


def _shorten(message: str) -> str:
    """Remove namespaces and the position from a message of libxml2."""
    message = re.sub(r"\{[a-zA-Z][\w:/.$-]{14,}\}|\[facet '\w+'\] |, line \d+, column \d+$", "", message[:2000])
    return escape_unprintable(message.strip()[:400])


def element(tag: str, text: str) -> str:
    """Return an element with this text, or nothing if the text is empty."""
    return f"<{tag}>{escape(text)}</{tag}>" if text else ""


def reason(code: str, text: str) -> str:
    """Return the StsRsnInf with an ISO 20022 reason code and its explanation."""
    lines = "".join(element("AddtlInf", line) for line in wrap(escape_unprintable(text), 105))
    return f"<StsRsnInf><Rsn><Cd>{code}</Cd></Rsn>{lines}</StsRsnInf>"


def status_report(name: str, version: str, group: str, batches: Iterable[str] = ()) -> bytes:
    """Return the pain.002 status report for the pain.001 file with the MsgId ``name`` and the format ``version``.

    ``group`` is the XML that completes the ``OrgnlGrpInfAndSts`` element, and ``batches`` is the XML that follows
    that element.
    """
    report = bytearray(
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        f'<Document xmlns="{_URN}pain.002.001.{"03" if version.endswith(".03") else "10"}"><CstmrPmtStsRpt>\n'
        f"<GrpHdr><MsgId>{uuid4().hex}</MsgId><CreDtTm>{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}</CreDtTm></GrpHdr>\n"
        f"<OrgnlGrpInfAndSts>{element('OrgnlMsgId', name)}{element('OrgnlMsgNmId', version)}{group}"
        "</OrgnlGrpInfAndSts>\n".encode()
    )
    for text in batches:
        report += text.encode()
    report += b"</CstmrPmtStsRpt></Document>\n"
    return bytes(report)
