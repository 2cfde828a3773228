"""Converts the values of `interbank.connector` to and from the JSON that connector.openapi.json specifies.

As in the HTTP API, integers are written as strings of digits, because JavaScript rounds JSON numbers above
``2**53``. Every field is required, so that a response with a misspelled ``refusal`` field cannot be mistaken for
an applied transfer. Unknown fields are ignored.
"""

import re
from dataclasses import fields, is_dataclass
from typing import Any, Literal, get_args, get_origin

_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,18}")
_SHOWN_MAX = 80


def to_json(value: Any, kind: Any, where: str) -> Any:
    """Convert ``value``, whose type must be ``kind``, to data that ``json.dumps`` accepts.

    Raises ValueError if the value has another type. The message uses ``where`` as the name of the value.
    """
    if get_origin(kind) is list and isinstance(value, list | tuple):
        return [to_json(each, get_args(kind)[0], f"{where}[{index}]") for index, each in enumerate(value)]
    if is_dataclass(kind) and type(value) is kind:
        return {f.name: to_json(getattr(value, f.name), f.type, f"{where}.{f.name}") for f in fields(kind)}
    if kind is int and type(value) is int:
        return str(value)
    if (kind is str and isinstance(value, str)) or value in _choices(kind):
        return value
    raise _invalid(where, _choices(kind) or kind.__name__, value)


def from_json(data: Any, kind: Any, where: str) -> Any:
    """Convert parsed JSON to a value of the type ``kind``.

    Raises ValueError if the data does not match the type. The message uses ``where`` as the name of the value.
    """
    if get_origin(kind) is list:
        if not isinstance(data, list):
            raise _invalid(where, "an array", data)
        return [from_json(each, get_args(kind)[0], f"{where}[{index}]") for index, each in enumerate(data)]
    if isinstance(kind, type) and is_dataclass(kind):
        return kind(*(read_field(data, each.name, each.type, where) for each in fields(kind)))
    if kind is int:
        if not (isinstance(data, str) and _INTEGER.fullmatch(data)):
            raise _invalid(where, 'a string of up to 19 digits, such as "2500"', data)
        return int(data)
    if (kind is str and isinstance(data, str)) or data in _choices(kind):
        return data
    raise _invalid(where, _choices(kind) or "a string", data)


def read_field(data: Any, name: str, kind: Any, where: str) -> Any:
    """Convert the field ``name`` of the JSON object ``data`` with `from_json`. The field must be present."""
    if not (isinstance(data, dict) and name in data):
        raise _invalid(where, f'an object with "{name}"', data)
    return from_json(data[name], kind, f"{where}.{name}")


def _choices(kind: Any) -> tuple[str | None, ...]:
    """Return the values of a `Literal`, or of an optional one."""
    if get_origin(kind) is Literal:
        return get_args(kind)
    return (*_choices(get_args(kind)[0]), None) if type(None) in get_args(kind) else ()


def _invalid(where: str, expected: str | tuple[str | None, ...], found: object) -> ValueError:
    if isinstance(expected, tuple):
        expected = f"one of {', '.join(each or 'null' for each in expected)}"
    return ValueError(f"{where} must be {expected}, but is {ascii(found)[:_SHOWN_MAX]}")
