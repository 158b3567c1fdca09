"""Write a table as a workbook."""

import zipfile
from datetime import date
from xml.sax.saxutils import escape

import openpyxl


def write_workbook(path, sheets):
    """Write a minimal OpenDocument spreadsheet. `sheets` maps each sheet's name to its rows."""

    def cell(value):
        if isinstance(value, float):
            return f'<table:table-cell office:value-type="float" office:value="{value}"/>'
        if isinstance(value, date):
            return f'<table:table-cell office:value-type="date" office:date-value="{value}"/>'
        return f'<table:table-cell office:value-type="string"><text:p>{escape(value or "")}</text:p></table:table-cell>'

    tables = ""
    for name, rows in sheets.items():
        tables += f'<table:table table:name="{name}">'
        for row in rows:
            cells = "".join(map(cell, row))
            tables += f"<table:table-row>{cells}</table:table-row>"
        tables += "</table:table>"

    with zipfile.ZipFile(path, "w") as book:
        book.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        book.writestr("META-INF/manifest.xml", "<manifest/>")
        book.writestr("content.xml", f"<office:document-content>{tables}</office:document-content>")


def write_xlsx(path, edit=lambda book: None, **sheets):
    """Write an Excel workbook with each sheet's rows, after `edit` has changed it."""
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    edit(book)
    book.save(path)
    return path


def rewrite_member(path, member, old, new):
    """Replace a text in one part of a workbook's archive."""
    with zipfile.ZipFile(path) as book:
        parts = {name: book.read(name).decode() for name in book.namelist()}
    assert old in parts[member]
    with zipfile.ZipFile(path, "w") as book:
        for name, text in parts.items():
            book.writestr(name, text.replace(old, new) if name == member else text)
