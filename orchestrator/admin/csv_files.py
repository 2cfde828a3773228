"""Reads the CSV files that operators save from spreadsheets."""

import csv
import io
from pathlib import Path

from interbank.spreadsheets import EncodingError, blank_if_marker, choose_encoding, detect_separator
from nodes.common.errors import CommandError


def read_csv(path: Path, encoding: str) -> tuple[str, list[tuple[int, list[str]]]]:
    """Return the separator, and the line number and the cells of each filled row. Raises `CommandError`."""
    content, rows, line = path.read_bytes(), [], 1
    try:
        codec = choose_encoding(content, encoding, "`--encoding windows-1252`")
        lines = io.TextIOWrapper(io.BytesIO(content), codec).readlines()
        separator = detect_separator("".join(lines))
        unmarked = (blank_if_marker(text, number) for number, text in enumerate(lines, 1))
        reader = csv.reader(unmarked, delimiter=separator, strict=True, skipinitialspace=True)
        for row in reader:
            if any(cells := [cell.strip() for cell in row]):
                rows.append((line, cells))
            line = reader.line_num + 1
    except EncodingError as error:
        raise CommandError(f"{path}, line {error.line}: the file {error}") from None
    except csv.Error as error:
        raise CommandError(
            f"{path}, line {line}: the row is not valid CSV ({error}); check its quotation marks"
        ) from None
    return separator, rows
