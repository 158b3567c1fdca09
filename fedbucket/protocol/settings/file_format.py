"""The `[file]` section of client.toml: the format of one site's data file. It applies to `[table] version = 2`.

An *agreed* name, unit or level (a category's value) is the one in the study's schema, which all sites share.
"""

import codecs
import io
import json
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Positive, Text, absent_unless_used

Writing = Literal["codes", "labels"]

OLDEST_READING = 2
"""The `reading_version` of release 0.12.0. Earlier readings are retired."""
NEWEST_READING = 4
"""The `reading_version` of everything new."""
_TOP_CODE_READING = 3
_OFFICE_READING = 3
_PADDING_READING = 3
_IDENTIFIER_READING = 4
# Settings of 0.12.0's `[file]`, each with the one value that selected no retired reading. That value has no effect.
_FORMER_SETTINGS = {"labelled_numbers": True, "filler_labels": False, "reading_version": OLDEST_READING}


class FileColumn(Document):
    """How one agreed column is written at this site. A setting that the file also has overrides the file's."""

    name: Text | None = None
    """The column's name in the file."""
    decimal: Literal[".", ","] | None = None
    date_format: Text | None = None
    missing: tuple[str, ...] = ()
    """Codes for a missing value in this column, in addition to the file's `missing`."""
    levels: dict[str, str] | None = None
    """Maps a value in the file to the agreed level that it stands for."""
    factor: Positive = 1.0
    offset: float = 0.0
    """A number is converted to the agreed unit as value × factor + offset."""
    accept: bool = False
    """Use the column even if `check` finds that most of its values, or a whole class, cannot be read."""
    written_as: Writing | None = Field(None, exclude_if=absent_unless_used)
    """Whether the cells are a category's codes, or their labels in the study. None accepts both, if they differ."""
    exact_codes: bool = Field(default=False, exclude_if=lambda are_exact: not are_exact)
    """Whether the cells are codes whose trailing zeros matter, such as 250.1 and 250.10, and never numbers."""

    @property
    def has_no_codes(self) -> bool:
        """Whether `missing = []` confirms that all values are real. That changes only warnings."""
        return not self.missing and "missing" in self.model_fields_set


class FileFormat(Document):
    """The format of a site's file. Omitted settings are inferred from the header or the cell, never from other rows."""

    encoding: Text | None = None
    separator: Annotated[str, Field(pattern=r'^[^"\r\n]$')] | None = None
    quoting: bool = True
    """Whether a quotation mark at the start of a cell encloses the cell."""
    multiline: bool = False
    """Whether a quoted cell may contain line breaks."""
    title_lines: Annotated[int, Field(ge=0)] = 0
    """Lines, or rows of a sheet, above the header."""
    row_names: bool = False
    """Whether each row starts with a cell that the header does not name, as R's `write.table` writes it."""
    skip_malformed: bool = False
    """Leave out all broken lines, instead of refusing the file."""
    footer: bool = Field(default=False, exclude_if=lambda has_footer: not has_footer)
    """Whether a text file may end with a few lines of a single cell."""
    skip_rows: tuple[Text, ...] = Field((), exclude_if=lambda labels: not labels)
    """Labels such as "Total". A line whose first filled cell is one of them is no row."""
    sheet: Text | Annotated[tuple[Text, ...], Field(min_length=1)] | None = None
    """The sheet of a workbook, or several whose rows are read one after the other."""
    value_labels: bool = True
    """Whether SPSS and Stata codes are read as their labels."""
    fixed_codes: bool = Field(default=False, exclude_if=lambda are_fixed: not are_fixed)
    """Whether such a file's codes come from a fixed codebook. Only then does a private study look at them."""
    twin_levels: bool = Field(default=False, exclude_if=lambda are_apart: not are_apart)
    """Whether two listed spellings of one value, such as 250 and 250.0, stay apart. Only an exact study sets it."""
    reading_version: int = Field(
        NEWEST_READING, ge=OLDEST_READING, le=NEWEST_READING, exclude_if=lambda version: version == NEWEST_READING
    )
    """The rules for cells. A study or a model sets it, and a settings file cannot (`client.started_reading`)."""
    written_as: Writing | None = Field(None, exclude_if=absent_unless_used)
    decimal: Literal[".", ","] | None = None
    thousands: Literal["", ".", ",", " ", "'"] | None = None
    date_format: Text | None = None
    missing: tuple[str, ...] = ()
    columns: dict[str, FileColumn] = Field(default_factory=dict)
    """The declarations of single columns, by the column's agreed name."""

    @field_validator("encoding")
    @classmethod
    def _check_encoding(cls, name: str | None) -> str | None:
        if name is None:
            return None
        try:
            io.TextIOWrapper(io.BytesIO(), codecs.lookup(name).name)  # also refuses codecs that are not for text
        except LookupError:
            raise ValueError('expected a text encoding, such as "utf-8", "cp1252" or "shift_jis"') from None
        return name

    @field_validator("thousands")
    @classmethod
    def _check_thousands_mark(cls, mark: str | None, info: ValidationInfo) -> str | None:
        if mark is not None and mark == info.data.get("decimal"):
            raise ValueError("expected a mark that differs from the decimal mark")
        return mark

    @field_validator("sheet")
    @classmethod
    def _check_sheets(cls, sheet: str | tuple[str, ...] | None) -> str | tuple[str, ...] | None:
        if not isinstance(sheet, tuple):
            return sheet
        if len(set(sheet)) < len(sheet):
            raise ValueError("expected each sheet once, because its rows would count twice")
        return sheet[0] if len(sheet) == 1 else sheet

    @property
    def sheets(self) -> tuple[str, ...]:
        """The declared sheets; empty for the default one."""
        if isinstance(self.sheet, str):
            return (self.sheet,)
        return self.sheet or ()

    def with_sheets(self, names: Sequence[str]) -> Self:
        """Return the declaration with these sheets, or without any if there are none."""
        distinct = tuple(dict.fromkeys(names))
        sheet = distinct[0] if len(distinct) == 1 else distinct
        return self.model_copy(update={"sheet": sheet or None})

    def with_choices(self, sheets: Sequence[str] = (), skip_rows: Sequence[str] = ()) -> Self:
        """Return the declaration with the user's sheets instead of its own, if any, and with more lines to skip."""
        declared = self.with_sheets(sheets) if sheets else self
        if not skip_rows:
            return declared
        return declared.model_copy(update={"skip_rows": tuple(dict.fromkeys([*self.skip_rows, *skip_rows]))})

    @property
    def reads_by_label(self) -> bool:
        """Whether a labelled cell gets its number from its label alone."""
        return not self.fixed_codes

    @property
    def reads_top_codes(self) -> bool:
        """Whether a text such as "90 or older" counts as its limit."""
        return self.reading_version >= _TOP_CODE_READING

    @property
    def skips_hidden_sheets(self) -> bool:
        """Whether the default sheet is the first visible one, instead of the first."""
        return self.reading_version >= _OFFICE_READING

    @property
    def skips_repeated_headers(self) -> bool:
        """Whether a line that equals the header is no row."""
        return self.reading_version >= _OFFICE_READING

    @property
    def reads_all_date_formats(self) -> bool:
        """Whether each date format of SPSS, Stata and SAS gives dates, and not only those that pyreadstat knows."""
        return self.reading_version >= _OFFICE_READING

    @property
    def ignores_padding(self) -> bool:
        """Whether 1.00 and 1e+00 are spellings of 1, in any kind of column."""
        return self.reading_version >= _PADDING_READING

    def has_exact_identifiers(self, name: str) -> bool:
        """Return whether 1.1 and 1.10 are two persons in a column."""
        return self.column(name).exact_codes and self.reading_version >= _IDENTIFIER_READING

    def with_exact_codes(self, names: Iterable[str]) -> Self:
        """Return the declaration with `exact_codes` in these columns too."""
        declared = {name: self.column(name).model_copy(update={"exact_codes": True}) for name in names}
        return self.model_copy(update={"columns": self.columns | declared}) if declared else self

    def column(self, name: str) -> FileColumn:
        """Return the declaration of an agreed column, or the defaults."""
        return self.columns.get(name) or FileColumn()

    def find_writing(self, name: str) -> Writing | None:
        """Return whether an agreed category is declared to hold codes or labels."""
        return self.column(name).written_as or self.written_as


def _drop_former_settings(section: Any) -> Any:
    if not isinstance(section, dict):
        return section
    for name, idle_value in _FORMER_SETTINGS.items():
        if section.get(name, idle_value) != idle_value:
            raise ValueError(
                f"expected no `{name}`, because each study chooses its reading of cells. Finish any study that has "
                "started with this line under fedbucket 0.12.0, and then delete the line"
            )
    current = {name: value for name, value in section.items() if name not in _FORMER_SETTINGS}
    return FileFormat.model_validate_json(json.dumps(current))  # as a Python object, a list would not pass for a tuple


FileSection = Annotated[FileFormat, BeforeValidator(_drop_former_settings)]
"""A `FileFormat` as a person writes it in a settings file, where it has no say in the reading."""
