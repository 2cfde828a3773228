"""Finds out what a cell's format shows of its number.

Formats can scale a number, move its decimal mark, or turn it into a date, in too many ways to list. Only digits,
group separators, one decimal mark, padding and the text around them are therefore understood.

Source: ECMA-376 part 1, section 18.8.31.
"""

import math
import operator
import re
from functools import lru_cache
from typing import NamedTuple

UNKNOWN = '""'
"""The code of a format that does not show its number."""
BUILT_IN_CODES = {
    **{0: "General", 1: "0", 9: "0%", 10: "0.00%", 49: "@"},
    **dict.fromkeys([3, 5, 6, 37, 38, 41, 42, 59, 61], "#,##0"),
    **dict.fromkeys([2, 4, 7, 8, 39, 40, 43, 44, 60, 62], "#,##0.00"),
}
"""Excel's formats by their IDs, without the currency symbol, which depends on the reader's computer."""

_CODE_LENGTH_MAX, _SHOWN_LENGTH_MAX = 255, 60
_TOKEN = re.compile(r'"[^"]*"|[\\_*].|\[[^]]*]|general|.', re.IGNORECASE | re.DOTALL)
_PLACEHOLDERS = "0", "#", "?", "@", "general"
_DIGITS = re.compile(
    r"""[0#?]+(((,|[\s'’]|\\[\s,'’]|"[\s,'’]")[0#?]{2,3})*(?<=[0#?]{3}))?(\.(?P<decimals>[0#?]+))?"""
)
_CONDITION = re.compile(r"\[(<|<=|>|>=|=|<>) *(-?[0-9.]+)]")
_COMPARISONS = {
    **{"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge},
    **{"=": operator.eq, "<>": operator.ne},
}
_SHOWN = re.compile(r"(?P<before>\D*)(?P<number>\d(.*\d)?)(?P<after>\D*)")
_GROUPED = re.compile(r"\d+(([\s.,'’٬]\d{2,3})*(?<=\d{3}))?")
_INVISIBLE = re.compile(r"[\s\u061c\u200b-\u200f]")


class Look(NamedTuple):
    """How a format shows a number."""

    decimals: int | None
    """How many decimals it shows at most, or None if it shows all."""
    unit: str
    """The text beside the digits, which should be a currency."""


def read_format(code: str, value: float) -> Look | None:
    """Return how the format ``code`` shows ``value``, or None if it may show another number."""
    if len(code) > _CODE_LENGTH_MAX:
        return None
    for condition, look in _read_sections(code):
        # Without conditions, the later sections are for negative numbers and zero, which move no money.
        if not condition or _COMPARISONS[condition[1]](value, float(condition[2])):
            return look
    return None


@lru_cache(maxsize=256)
def changes_text(code: str) -> bool:
    """Return whether the format ``code`` may hide a text, or show more than that text and padding."""
    if len(code) > _CODE_LENGTH_MAX:
        return True
    sections = _split_sections(code)
    is_for_text = len(sections) > 3 or "@" in sections[-1]
    return is_for_text and _read_section(sections[-1]) != Look(None, "")


def _split_sections(code: str) -> list[list[str]]:
    sections: list[list[str]] = [[]]
    for part in _TOKEN.findall(code or "General"):
        if part == ";":
            sections.append([])
        else:
            sections[-1].append(part)
    return sections


@lru_cache(maxsize=256)
def _read_sections(code: str) -> list[tuple[re.Match[str] | None, Look | None]]:
    return [
        (next(filter(None, map(_CONDITION.fullmatch, tokens)), None), _read_section(tokens))
        for tokens in _split_sections(code)
    ]


def _read_section(tokens: list[str]) -> Look | None:
    places = [index for index, token in enumerate(tokens) if token.lower() in _PLACEHOLDERS]
    if not places:
        return None
    start, stop = places[0], places[-1] + 1
    before, after = ("".join(map(_show, part)) for part in (tokens[:start], tokens[stop:]))
    # A whole amount may end with a dash in place of its decimals, as in "12.-".
    after = re.sub(r"^(\.|[.,][-–—]+)(?![-–—])", "", after)
    unit = _INVISIBLE.sub("", before + after).removeprefix("+")
    if (number := "".join(tokens[start:stop])).lower() in ("general", "@"):
        return Look(None, unit)
    digits = _DIGITS.fullmatch(number)
    return Look(len(digits["decimals"] or ""), unit) if digits else None


def _show(token: str) -> str:
    """Return the text for which a token stands. Padding, colours and languages have none."""
    if token.startswith("[$"):
        return token[2:-1].partition("-")[0]
    if token.startswith(("[", "_")):
        return ""
    return token[1:].removesuffix('"') if token.startswith(('"', "\\", "*")) else token


def infer_code(shown: str, value: float) -> str:
    """Return the code of a format that shows ``value`` as ``shown``, the text that an .ods file stores."""
    if shown.isdigit() and shown.lstrip("0") == f"{value:.15g}".lstrip("0"):
        return "0" * len(shown)
    if value <= 0:  # It moves no money, and accountants show it with brackets or as a dash.
        return "#,##0.00"
    if len(shown) > _SHOWN_LENGTH_MAX or not (parts := _SHOWN.fullmatch(shown.replace('"', "'"))):
        return UNKNOWN
    number = parts["number"]
    readings = [(number, "")]
    if split := re.fullmatch(r"(.*)([.,٫])(\d+)", number):
        readings += [(split[1], split[3])] if split[2] not in split[1] else []
    for whole, decimals in readings:
        units = int(re.sub(r"\D", "", whole + decimals))
        if _GROUPED.fullmatch(whole) and math.isclose(units, value * 10 ** len(decimals), abs_tol=0.51):
            return f'"{parts["before"]}"#,##0{"." * bool(decimals)}{"0" * len(decimals)}"{parts["after"]}"'
    return UNKNOWN
