"""Writes workbooks as a program does, which means that it calculates no formula."""

import io

import openpyxl


def xlsx(*rows, **cells):
    """Return a workbook with these rows, and with further ``cells`` by their names, such as ``B7``."""
    book, content = openpyxl.Workbook(), io.BytesIO()
    for row in rows:
        book.active.append(row)
    for name, value in cells.items():
        book.active[name] = value
    book.save(content)
    return content.getvalue()
