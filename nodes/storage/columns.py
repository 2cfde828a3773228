"""Maps records to database rows. Each field of a record is stored in the column that has its encoded name.

The fields of a nested record, such as the transaction in a decision, are stored as columns of the same row. A
field ``x`` that holds an optional `IdempotencyKey` is stored in the columns ``x_id`` and ``x_payer``. An enum is
stored as its number, and an unknown number is read back as a plain int so that an audit can report it. An optional
nested record is stored as JSON in a single column. Damaged JSON is read back as None, so the record no longer
matches the hash chain.

To store a new field of a record, you therefore only need a migration that adds its column, with the field's
default value.

The last fields of a transaction, a journal entry and an account are called *rare*, because plain payments leave
them at their defaults. If all records in a batch do so, these columns are omitted from the insert.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import IntEnum
from functools import partial
from itertools import chain, dropwhile
from operator import attrgetter, countOf, itemgetter
from typing import Any, get_args

from msgspec import NODEFAULT, DecodeError, Struct, json
from msgspec.structs import FieldInfo, fields

from nodes.core.history.hash_chain import PeerCheckpoint
from nodes.core.ledger import Account, Entry
from nodes.core.models import IdempotencyKey, Transaction

Row = tuple[Any, ...]
_ReadField = Callable[[Mapping[str, Sequence[Any]]], Iterable[Any]]
"""Takes the values of some rows by column, and returns the values of one field."""

_NO_KEY = None, None
_FIRST_RARE = {(Transaction, "kind"), (Entry, "kind"), (Account, "reserved")}


class Columns[Stored: Struct]:
    """The columns of a table that stores one ``record`` in each row.

    ``renamed`` provides column names for fields whose own names are SQL keywords.
    """

    def __init__(self, name: str, record: type[Stored], **renamed: str) -> None:
        self._name = name
        self._renamed = renamed
        self._attributes: dict[str, str] = {}
        """For each column that holds a whole field, the path to that field, such as ``transaction.payer``."""
        self._annotations: dict[str, Any] = {}
        """The type of the field in each of those columns."""
        self._defaults: dict[str, Any] = {}
        """The value of each column whose field has a default."""
        self._keys: dict[tuple[str, str], Callable[[Stored], IdempotencyKey | None]] = {}
        self._documents: dict[str, Callable[[Stored], Struct | None]] = {}
        """The columns of JSON."""
        self._rare: dict[str, Any] = {}
        """The default of each rare field, by its path."""
        self._read = self._map_record(record, "")
        self._columns = (*self._attributes, *chain.from_iterable(self._keys), *self._documents)
        self._get_row: Callable[[Stored], Row] = attrgetter(*self._attributes.values())
        common = {column: path for column, path in self._attributes.items() if path not in self._rare}
        self._common_columns, self._get_common = tuple(common), attrgetter(*common.values())

    @property
    def names(self) -> Sequence[str]:
        """The names of all columns."""
        return self._columns

    def get(self, record: Stored, columns: Sequence[str]) -> list[Any]:
        """Return the values that ``record`` has in ``columns``."""
        return [self._get_row(record)[self._columns.index(column)] for column in columns]

    def types(self, columns: Sequence[str]) -> list[Any]:
        """Return the types of the fields in ``columns``."""
        return [self._annotations[column] for column in columns]

    def _rows(self, records: Collection[Stored]) -> tuple[tuple[str, ...], list[Row]]:
        """Return the columns that must be written, and the values of each record in them."""
        rare = self._rare
        if not rare or countOf(map(attrgetter(*rare), records), tuple(rare.values())) == len(records):
            return self._common_columns, list(map(self._get_common, records))
        rows = list(map(self._get_row, records))
        for get_key in self._keys.values():
            rows = [row + (get_key(record) or _NO_KEY) for row, record in zip(rows, records, strict=True)]
        for get_document in self._documents.values():
            documents = map(get_document, records)
            rows = [(*row, each and json.encode(each).decode()) for row, each in zip(rows, documents, strict=True)]
        return self._columns, rows

    def _records(self, rows: Sequence[Row]) -> list[Stored]:
        # By column, so that no Python code runs for each row.
        return list(self._read(dict(zip(self._columns, zip(*rows, strict=True), strict=True)))) if rows else []

    def _map_record(self, record: type[Struct], prefix: str) -> _ReadField:
        rare = dropwhile(lambda field: (record, field.name) not in _FIRST_RARE, fields(record))
        self._rare |= {prefix + field.name: field.default for field in rare}
        readers = [self._map_field(field, prefix) for field in fields(record)]
        return lambda columns: map(record, *[read(columns) for read in readers], strict=False)

    def _map_field(self, field: FieldInfo, prefix: str) -> _ReadField:
        name, annotation = field.name, field.type
        if isinstance(annotation, type) and issubclass(annotation, Struct):
            return self._map_record(annotation, f"{prefix}{name}.")
        if annotation == IdempotencyKey | None:
            id_, initiator = f"{name}_id", f"{name}_payer"
            self._keys[id_, initiator] = attrgetter(prefix + name)
            self._defaults[id_] = self._defaults[initiator] = None
            return lambda columns: [
                None if key == _NO_KEY else key for key in zip(columns[id_], columns[initiator], strict=True)
            ]
        if isinstance(nested := next(iter(get_args(annotation)), None), type) and issubclass(nested, Struct):
            self._documents[name], decode = attrgetter(prefix + name), partial(_decode, json.Decoder(nested))
            self._defaults[name] = None
            return lambda columns: [None if text is None else decode(text) for text in columns[name]]
        column = self._renamed.get(name, field.encode_name)
        assert column not in self._attributes, f"two fields of {self._name} have the column {column}"
        self._attributes[column], self._annotations[column] = prefix + name, annotation
        if field.default is not NODEFAULT:
            self._defaults[column] = field.default
        if members := _members(annotation):
            return lambda columns: map(members.get, columns[column], columns[column], strict=False)
        return itemgetter(column)


def _decode[Stored: Struct](decoder: json.Decoder[Stored], text: str) -> Stored | None:
    try:
        return decoder.decode(text)
    except DecodeError, TypeError:
        return None


def _members(annotation: Any) -> dict[int, int]:
    """Return the values of a field by their numbers if it is a bool or an enum, optional or not."""
    for kind in (annotation, *get_args(annotation)):
        if kind is bool:
            return {0: False, 1: True}
        if isinstance(kind, type) and issubclass(kind, IntEnum):
            return {member.value: member for member in kind}
    return {}


class CheckpointRow(Struct):
    """A peer checkpoint, and the number of the chain entry that covers it."""

    entry: int
    checkpoint: PeerCheckpoint
