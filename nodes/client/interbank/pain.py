"""ISO 20022 payment initiation: reading pain.001 and writing pain.002. `interbank.payment_files` is the interface.

A file is streamed: libxml2 validates each chunk, then Expat extracts its payments. A tree of 100,000
payments would take several hundred megabytes, and libxml2 knows an element's line only up to 65,535.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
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

_REPEATED_MAX = 10_000
"""A repeated element is no longer appended to a memo that is already far too long."""
_DEPTH_MAX, _NAMES_MAX, _TAG_BYTES_MAX = 100, 2000, 2**19
"""SplmtryData may hold any XML, and the validator needs memory for each level, name and attribute."""
_URN = "urn:iso:std:iso:20022:tech:xsd:"
_VERSIONS = ("pain.001.001.03", "pain.001.001.09")
_EARLIEST_ZONE = timezone(timedelta(hours=14))
_CLOCK_SKEW = timedelta(minutes=5)
_TAG_OR_TEXT = re.compile(r"<[^<>]*>?|[ \t\n]+|[^<]+")
_ACCOUNT = {"Acct/Id/IBAN": "iban", "Acct/Id/Othr/Id": "user", "Agt/FinInstnId/ClrSysMmbId/MmbId": "bank"}
_ACCOUNT |= {"Agt/FinInstnId/BIC": "bic", "Agt/FinInstnId/BICFI": "bic"}
_PAYMENT = {
    **{f"Cdtr{path}": f"payee_{field}" for path, field in _ACCOUNT.items()},
    **{"PmtId/InstrId": "instruction_id", "PmtId/EndToEndId": "end_to_end_id"},
    **{"Amt/InstdAmt": "amount", "Amt/EqvtAmt/Amt": "equivalent", "RmtInf/Ustrd": "memo"},
    **{f"RmtInf/Strd/{path}": "reference" for path in ("RfrdDocInf/Nb", "CdtrRefInf/Ref", "AddtlRmtInf")},
}
_FIELDS = {
    **{"GrpHdr/MsgId": "name", "GrpHdr/NbOfTxs": "file_count", "GrpHdr/CtrlSum": "file_sum"},
    **{"PmtInf": "PmtInf", "PmtInf/NbOfTxs": "PmtInf_count", "PmtInf/CtrlSum": "PmtInf_sum"},
    **{"PmtInf/PmtInfId": "batch_id", "PmtInf/PmtMtd": "method", "PmtInf/CdtTrfTxInf": "payment"},
    **{f"PmtInf/ReqdExctnDt{path}": "date" for path in ("", "/Dt", "/DtTm")},
    **{f"PmtInf/Dbtr{path}": f"payer_{field}" for path, field in _ACCOUNT.items()},
    **{f"PmtInf/CdtTrfTxInf/{path}": field for path, field in _PAYMENT.items()},
}
"""The elements that are read, by their path below CstmrCdtTrfInitn."""


class Reader:
    """Calls ``add(line, fields)`` for each payment, and ``note(line, code, text)`` for each mistake.

    ``chunks`` returns the file's text from its start, in parts of at most 65,535 characters.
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
            raise FailedPrecondition("to read pain.001, run: pip install 'interbank[iso20022]'") from None
        self.name, self.name_line, self.format = "", 1, ""
        self._chunks, self._add, self._note = chunks, add, note
        self._count, self._sum = 0, Decimal(0)

    def read(self) -> None:
        """Set ``name`` and ``format``, and read the payments for as long as the file follows its schema."""
        if not self._read_head(next(self._chunks())):
            return
        xsd = self._etree.fromstring((self._schemas / f"{self.format}.xsd").read_bytes())
        # A memo's length is checked later, without the indentation of its wrapped lines.
        xsd.findall(".//*[@name='Ustrd']")[0].set("type", "xs:string")
        self._extract(self._valid_chunks(self._etree.XMLSchema(xsd)))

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
        if self.format in _VERSIONS and namespace == _URN + self.format:
            return True
        what = (
            f"is a {self.format}" if namespace == _URN + self.format else f"has the namespace {quote(namespace)}"
        )
        advice = f"export it as pain.001.001.03 or .09, in the namespace {_URN}pain.001.001.03 or .09"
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
                            errors.append((last_text[0], f"remove the text between elements, from {first} on"))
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
        tree: dict[str, Any] = {}  # the children of each element by name, and its field under ""
        for path, field in _FIELDS.items():
            node = tree
            for name in ("Document", "CstmrCdtTrfInitn", *path.split("/")):
                node = node.setdefault(name, {})
            node[""] = field
        names: dict[str, str] = {}
        parser, stack, ignored = expat.ParserCreate("utf-8", intern=names), [tree], dict[str, Any]()
        texts: list[str] = []
        lines: list[int] = []
        scopes: list[Fields] = [{}]  # of the file, the open PmtInf and its open payment
        before = self._count, self._sum

        def start(name: str, attributes: dict[str, str]) -> None:
            stack.append(node := stack[-1].get(name.partition(":")[2] if ":" in name else name, ignored))
            if "" not in node:
                return
            lines.append(parser.CurrentLineNumber)
            if node[""] in ("payment", "PmtInf"):
                scopes.append({})
                return
            texts.clear()
            parser.CharacterDataHandler = texts.append
            if "Ccy" in attributes:
                scopes[-1]["currency"] = lines[-1], attributes["Ccy"]

        def end(_: str) -> None:
            nonlocal before
            if not (field := stack.pop().get("")):
                return
            line, fields, parser.CharacterDataHandler = lines.pop(), scopes[-1], None
            if field == "payment":
                self._end_payment(line, scopes.pop(), scopes[-1])
            elif field == "PmtInf":
                self._check_batch(fields)
                self._check_totals("PmtInf", scopes.pop(), self._count - before[0], self._sum - before[1])
                before = self._count, self._sum
            elif field not in fields:
                fields[field] = line, "".join(texts)
            elif field != "date" and len(fields[field][1]) < _REPEATED_MAX:
                fields[field] = fields[field][0], " ".join([fields[field][1], *"".join(texts).split()])

        parser.StartElementHandler, parser.EndElementHandler = start, end
        fed_bytes = 0
        try:
            for chunk in chunks:
                parser.Parse(chunk, not chunk)
                if len(stack) > _DEPTH_MAX:
                    self._note(parser.CurrentLineNumber, "FF01", "the elements are nested too deeply")
                    return
                fed_bytes += len(chunk.encode())
                if len(names) > _NAMES_MAX or fed_bytes - parser.CurrentByteIndex > _TAG_BYTES_MAX:
                    self._note(parser.CurrentLineNumber, "FF01", "too many different names, or too long a tag")
                    return
                if not chunk:
                    self.name_line, self.name = scopes[0]["name"][0], " ".join(scopes[0]["name"][1].split())
                    self._check_totals("file", scopes[0], self._count, self._sum)
        except expat.ExpatError as error:
            self._note(error.lineno, "FF01", f"the file is not well-formed XML: {expat.ErrorString(error.code)}")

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
        if "reference" in fields:
            fields.setdefault("memo", fields["reference"])
        self._add(line, fields)

    def _check_batch(self, batch: Fields) -> None:
        line, method = batch["method"]
        if method != "TRF":
            self._note(line, "AG03", f"the payment method {method} is not supported; use TRF, a credit transfer")
        line, date = batch["date"]
        if _is_future(date := date.strip()):
            message = f"the execution date {date} is in the future, but payments are made at once"
            self._note(line, "CH03", f"{message}; send the file then, or change the date")

    def _check_totals(self, scope: str, fields: Fields, count: int, total: Decimal) -> None:
        for field, tag, code, actual in (("count", "NbOfTxs", "AM18", count), ("sum", "CtrlSum", "AM10", total)):
            if (stated := fields.get(f"{scope}_{field}")) and Decimal(stated[1]) != actual:
                message = (
                    f"{tag} is {stated[1].strip()[:40]}, but the {field} of the {scope}'s payments is {actual}"
                )
                self._note(stated[0], code, message)


def _account(fields: Fields, role: str, line: int) -> tuple[int, str]:
    """Return the line and the text of an account. The text is empty, or lacks the bank, if the file does."""
    if iban := fields.get(f"{role}_iban"):
        return iban[0], f"iban:{iban[1]}"
    line, user = fields.get(f"{role}_user", (line, ""))
    user, bank = user.strip(), fields.get(f"{role}_bank", (line, ""))[1].strip()
    if user and bank and user.partition("@")[2].upper() != bank.upper():
        return line, f"{user}@{bank}"  # which is invalid if the user names another bank than the agent does
    if user and "@" not in user and (bic := fields.get(f"{role}_bic")):
        return line, f"{user}@bic:{bic[1]}"
    return line, user


def _is_future(text: str) -> bool:
    """Return whether an xs:date or xs:dateTime has not yet come in any time zone that it may be meant in."""
    for candidate in (text if "T" in text else "", text[:10]):  # Python rejects the time 24:00:00
        with suppress(ValueError):
            moment = datetime.fromisoformat(candidate)
            return moment.replace(tzinfo=moment.tzinfo or _EARLIEST_ZONE) > datetime.now(UTC) + _CLOCK_SKEW
    return not text.startswith("-")  # a year before 1 or after 9999


def _shorten(message: str) -> str:
    """Remove namespaces and the position from a message of libxml2."""
    message = re.sub(rf"\{{{_URN}[\w.]+\}}|\[facet '\w+'\] |, line \d+, column \d+$", "", message[:2000])
    return escape_unprintable(message.strip()[:400])


def element(tag: str, text: str) -> str:
    """Return an element with this text, or nothing if the text is empty."""
    return f"<{tag}>{escape(text)}</{tag}>" if text else ""


def reason(code: str, text: str) -> str:
    """Return the StsRsnInf with an ISO 20022 reason code and its explanation."""
    lines = "".join(element("AddtlInf", line) for line in wrap(escape_unprintable(text), 105))
    return f"<StsRsnInf><Rsn><Cd>{code}</Cd></Rsn>{lines}</StsRsnInf>"


def status_report(name: str, version: str, group: str, batches: Iterable[str] = ()) -> bytes:
    """Return the pain.002 for a pain.001. The XML ``group`` ends OrgnlGrpInfAndSts, and ``batches`` follow."""
    report = bytearray(
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        f'<Document xmlns="{_URN}pain.002.001.{"03" if version == _VERSIONS[0] else "10"}"><CstmrPmtStsRpt>\n'
        f"<GrpHdr><MsgId>{uuid4().hex}</MsgId><CreDtTm>{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}</CreDtTm></GrpHdr>\n"
        f"<OrgnlGrpInfAndSts>{element('OrgnlMsgId', name)}{element('OrgnlMsgNmId', version)}{group}"
        "</OrgnlGrpInfAndSts>\n".encode()
    )
    for text in batches:
        report += text.encode()
    report += b"</CstmrPmtStsRpt></Document>\n"
    return bytes(report)
