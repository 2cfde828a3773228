"""The formats in which statements are exported."""

from typing import Literal

from interbank.camt053 import Camt053Encoder
from interbank.errors import invalid_field
from interbank.feed import CsvEncoder, JsonEncoder, StatementEncoder

StatementFormat = Literal["csv", "json", "camt053", "camt053.08"]


def create_encoder(file_format: str) -> StatementEncoder:
    """Return an encoder for one document. Raises `InvalidArgument` unless the format is a `StatementFormat`."""
    match file_format:
        case "csv":
            return CsvEncoder()
        case "json":
            return JsonEncoder()
        case "camt053":
            return Camt053Encoder("02")
        case "camt053.08":
            return Camt053Encoder("08")
    raise invalid_field("file_format", "must be csv, json, camt053 or camt053.08")
