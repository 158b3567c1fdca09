"""Write a table as a workbook."""

import zipfile
from datetime import date
from xml.sax.saxutils import escape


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
