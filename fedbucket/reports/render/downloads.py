"""The files that a report page offers for download: CSV tables, SVG figures and a Word document."""

import base64
import csv
import io
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from typing import NamedTuple
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.visible import escape_formulas

_WORD_MEDIA_TYPE = "application/vnd.openxmlformats-officedocument.wordprocessingml.document"


class Download(NamedTuple):
    """A file that a page offers."""

    label: str
    file_name: str
    media_type: str
    content: bytes

    @property
    def address(self) -> str:
        """The file as a data URL, so that a page needs no other file and no server."""
        return f"data:{self.media_type};base64,{base64.b64encode(self.content).decode()}"


def has_docx_extra() -> bool:
    """Return whether the extra `docx` is installed."""
    return find_spec("docx") is not None


def format_csv(table: DataTable) -> str:
    """Return a table as CSV. Text that a spreadsheet would run as a formula is escaped."""
    content = io.StringIO()
    writer = csv.writer(content)
    for row in (table.columns, *table.rows):
        writer.writerow(escape_formulas(row))
    return content.getvalue()


def list_downloads(result: StudyResult, name: str, title: str, data: Iterable[DataTable]) -> Iterator[Download]:
    """Yield the Word document if it can be written, each main figure, and the tables in `data` as one zip file.

    Args:
        name: the study's name, with which each file's name starts.
        title: the heading of the Word document.
    """
    from fedbucket.reports.render.svg_files import list_files  # imports MarkupSafe, which CSV files do not need

    if has_docx_extra():
        from fedbucket.reports.render.word import write_document

        yield Download(
            "Tables, figures and methods (Word)", f"{name}.docx", _WORD_MEDIA_TYPE, write_document(result, title)
        )
    for file_name, _, content in list_files(result, with_details=False):
        label = _label_figure(file_name)
        yield Download(f"{label} (SVG)", f"{name}-{file_name}", "image/svg+xml", content.encode())
    archive = io.BytesIO()
    with ZipFile(archive, "w") as files:
        for table in data:
            entry = ZipInfo(f"{table.name}.csv")  # has a fixed date, so the same tables give the same archive
            files.writestr(entry, format_csv(table), ZIP_DEFLATED)
    yield Download("All numbers (CSV)", f"{name}-csv.zip", "application/zip", archive.getvalue())


def _label_figure(file_name: str) -> str:
    """Turn a figure's file name into a label: "roc-curve.svg" becomes "ROC curve"."""
    label = file_name.removesuffix(".svg").replace("-", " ").capitalize()
    if label == "Flow":
        return "Flow diagram"
    return label.replace("Roc ", "ROC ").replace("Auc ", "AUC ")
