"""Propose a classifier of images or texts on a pretrained encoder, for `fedbucket new --images` and `--text`.

This module finds the input column and the classes in the sites' files, and builds the study's [table] settings.
`sites.values(column)` gives one `Counter` per site, with the number of rows for each of the column's distinct texts.
"""

import statistics
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

from fedbucket.protocol.errors import RequestError, TaskError, UnreadableInput
from fedbucket.protocol.settings import FederationSettings, Table, validate
from fedbucket.protocol.settings.tables.encoder import Encoder
from fedbucket.table_models.encoder.files import pin_encoder, read_tokenizer
from fedbucket.table_models.encoder.images import decode_image, read_image_file, require_pillow
from fedbucket.table_models.encoder.learner import MAX_CLASSES
from fedbucket.table_models.encoder.scripts import warn_of_script
from fedbucket.table_models.proposals.options import FindModel, Option
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.sums.plans import sum_kind_of
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.proposal import find_target, propose_schema, read_as_category
from fedbucket.tables.formats.contents import folder_of
from fedbucket.tables.formats.image_folders import is_image_name
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.rows.inclusion import parse_criteria, with_criteria
from fedbucket.tables.schema.persons import are_measurements, find_persons
from fedbucket.tables.schema.proposal import (
    MIN_PERSONS,
    SchemaProposal,
    ValueCounts,
    choose_target,
    count_values,
    propose,
)
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import join_first_few

DEFAULT_ENCODERS = {"image": "facebook/dinov2-small", "text": "sentence-transformers/all-MiniLM-L6-v2"}
_MIN_CLASS_PERSONS = 5  # the two largest classes need only this many persons each, instead of `MIN_PERSONS`
_FEW_CLASSES = 20  # a target with at most this many values is accepted even if most rows are in rare classes
_LISTED_CLASSES = 20  # the most classes that a description names
_SAMPLED_IMAGES = 25  # about this many images per site are measured to choose the resolution


@dataclass(frozen=True)
class EncoderRequest(ModelRequest):
    """A classification of images or texts.

    Attributes:
        text: the column of texts; None for images.
        name: the encoder's folder or name on the Hub; None for the default.
    """

    title: ClassVar[str] = "Image and text classification, on a pretrained encoder"
    options: ClassVar[Sequence[Option]] = (
        Option(
            "--images",
            "images",
            "Classify images, in a folder per class or listed in a manifest table.",
            type=bool,
            selects="encoder",
        ),
        Option("--text", "text", "Classify the texts in this column.", "COLUMN", selects="encoder"),
        Option(
            "--encoder",
            "name",
            f"The pretrained encoder.  [default: {DEFAULT_ENCODERS['image']}, {DEFAULT_ENCODERS['text']}]",
            "NAME|FOLDER",
        ),
    )
    examples: ClassVar[Mapping[str, str]] = {"Classify texts": "--text note --target diagnosis"}
    reads_images: ClassVar[bool] = True

    text: str | None = None
    name: str | None = None

    @classmethod
    def from_options(cls, model: str | None, values: Mapping[str, Any], find_model: FindModel) -> Self:
        if "images" in values and "text" in values:
            raise RequestError("text", "expected either images or texts", related=["images"])
        return cls(values.get("text"), values.get("name"))

    @property
    def names_outcome(self) -> bool:
        return True

    def propose_from_files(self, sites: Sites, scope: Scope) -> SchemaProposal:
        return propose_encoder(sites, scope.target, scope.person, self, scope.include or ())

    def propose_from_dictionary(self, dictionary: Dictionary, scope: Scope) -> SchemaProposal:
        if self.text is None:
            raise RequestError("dictionary", "describes a table, and no images: give their folders instead")
        texts = dictionary.entries.get(match_name(self.text, dictionary.names))
        if texts is None or texts.kind != "text":
            raise RequestError("text", f"expected a column of free text in {dictionary.source}, got {self.text!r}")
        target = find_target(dictionary, scope.target).name
        proposal = propose_schema(read_as_category(dictionary, "target", target), target, scope.event_level)
        used = {target, *parse_criteria(proposal.table, scope.include or ())}
        ignored = {name: "is not read by the encoder" for name in proposal.table.columns if name not in used}
        ignored |= {name: reason for name, reason in proposal.ignored.items() if name != texts.name}
        encoder = pin_encoder(self.name or DEFAULT_ENCODERS["text"], "text", texts.name, None)
        content = proposal.table.model_dump(mode="json", exclude={"typical_sizes"})
        content["columns"] = {name: column for name, column in content["columns"].items() if name in used}
        content |= {"model": "encoder", "encoder": encoder.model_dump(mode="json"), "ignore": list(ignored)}
        return replace(proposal, table=validate(Table, content, dictionary.source), ignored=ignored)

    def describe(self, settings: FederationSettings) -> Iterator[str]:
        return describe_encoder(settings)


def propose_encoder(
    sites: Sites, target: str | None, person: str | None, request: EncoderRequest, include: Sequence[str]
) -> SchemaProposal:
    """Return the schema of the sites' images or texts. Other columns are read only for the criteria in `include`.

    Raises:
        TaskError: there is no such input or no classes, or the encoder cannot be used.
    """
    reads: Literal["image", "text"] = "image" if request.text is None else "text"
    if request.text is None:
        column = _find_image_column(sites)
    else:
        column = match_name(request.text, sites.names)
    other_columns = [name for name in sites.names if name != column]
    if column not in sites.names or not other_columns:
        raise TaskError(f"{sites.files[0]}: expected a column {column!r} and a target in every file: {sites.names}")
    target = choose_target(Path(sites.files[0]), other_columns, target)

    persons = None
    if person != "":  # an empty name states that there is no person column
        candidates = [name for name in other_columns if name != target]
        persons = find_persons(sites, candidates, person)
    has_repeated_person = persons is not None and persons.most_rows > 1
    user_named_column = bool(person)
    wants_person_column = user_named_column or has_repeated_person
    if persons and wants_person_column:
        person_column = persons.column
    else:
        person_column = None

    target_counts = count_values(sites, target, person_column)[target]
    classes = _choose_classes(sites, target, target_counts)
    image_side = _measure_images(sites, column) if reads == "image" else None
    encoder = pin_encoder(request.name or DEFAULT_ENCODERS[reads], reads, column, image_side)
    columns = _propose_criteria_columns(sites, target, person_column, include)
    used_columns = (target, person_column, *columns)
    ignored = {name: "is not read by the encoder" for name in other_columns if name not in used_columns}
    content = {
        "version": 2,
        "task": "classification",
        "target": target,
        "model": "encoder",
        "person": person_column,
        "ignore": list(ignored),
        "encoder": encoder.model_dump(mode="json"),
        "columns": columns | {target: {"kind": "category", "levels": classes}},
    }
    rare_classes = sorted(target_counts.words.keys() - classes)  # `words` counts the rows with each value
    doubtful = _find_doubts(sites, target, encoder)
    table = validate(Table, content, str(sites.files[0]))
    return SchemaProposal(
        table,
        ignored=ignored | sites.partial,  # `partial` has the unusable columns, such as those that a file lacks
        rare=rare_classes,
        unknown=target_counts.absent,  # the number of rows without a target
        doubtful=doubtful,
        persons=persons,
    )


def describe_encoder(settings: FederationSettings) -> Iterator[str]:
    """Yield two lines: a short description of the model, and a list of its classes."""
    kind = sum_kind_of(settings)
    yield kind.describe().model
    yield f"{len(kind.table.classes)} classes: {join_first_few(kind.table.classes, _LISTED_CLASSES)}"


def _find_doubts(sites: Sites, target: str, encoder: Encoder) -> dict[str, str]:
    """Return the warnings about the target and any texts, by column."""
    doubts = {}
    target_doubt = next(sites.list_doubts(target, "category"), None)
    if target_doubt:
        doubts[target] = target_doubt
    if encoder.reads == "image":
        return doubts
    # Warn if many texts are in a script (a writing system, such as Thai) that the encoder lacks.
    texts_by_site = map(list, sites.values(encoder.column))
    script_warning = warn_of_script(encoder.name, read_tokenizer(encoder), texts_by_site)
    if script_warning:
        doubts[encoder.column] = script_warning
    return doubts


def _find_image_column(sites: Sites) -> str:
    """Return the only column in which most values are names of image files; raises TaskError otherwise."""

    def holds_paths(name: str) -> bool:
        cells = []
        for counts in sites.values(name):
            cells += [cell.strip() for cell in counts if cell.strip()]
        image_names = [cell for cell in cells if is_image_name(cell)]
        return len(image_names) > len(cells) / 2

    columns = [name for name in sites.names if holds_paths(name)]
    if len(columns) != 1:
        raise TaskError(
            f"{sites.files[0]}: expected a folder of images for each class, or a table with one column of image paths "
            f"such as a/1.jpg; got {len(columns)} such columns that all sites have, among {sites.names[:10]}"
        )
    return columns[0]


def _choose_classes(sites: Sites, target: str, counts: ValueCounts) -> list[str]:
    """Return the classes that occur in enough persons for their names to appear in the shared schema."""
    rows_by_value = counts.words
    # `holders` counts the persons with a value. `common` lists the values that enough persons share to be published.
    largest_classes = {text for text, _ in rows_by_value.most_common(2) if counts.holders(text) >= _MIN_CLASS_PERSONS}
    levels = sorted({*counts.common(), *largest_classes} - {""})  # an empty cell is a missing value, and not a class
    covered_rows = sum(rows_by_value[level] for level in levels)
    covers_most_rows = covered_rows >= rows_by_value.total() / 2
    # Accept a target with few classes even if most rows are in rare classes. Such a data set is small, and the warning
    # about excess noise then asks the user for more rows.
    has_few_classes = len(rows_by_value) <= _FEW_CLASSES
    has_enough_coverage = covers_most_rows or has_few_classes
    has_valid_count = 2 <= len(levels) <= MAX_CLASSES
    # A target holds measurements if several of its values are fractional or negative.
    if not has_valid_count or not has_enough_coverage or are_measurements(rows_by_value):
        raise TaskError(
            f"{sites.files[0]}: expected 2 to {MAX_CLASSES:,} classes in {target!r}, each with {MIN_PERSONS} rows "
            f"or more, that cover most rows; got {len(levels)} among {len(rows_by_value):,} values. Images need a "
            f"folder per class, and a table needs a target with class names"
        )
    return levels


def _measure_images(sites: Sites, column: str) -> int:
    """Return the median longer side, in pixels, of a sample of the images; raises TaskError if none can be read."""
    require_pillow()
    sides = []
    for file, counts in zip(sites.files, sites.values(column), strict=True):
        stride = max(1, len(counts) // _SAMPLED_IMAGES)
        for cell in islice(counts, 0, None, stride):
            with suppress(UnreadableInput):
                content = read_image_file(folder_of(file) / cell.strip())
                sides.append(max(decode_image(content).size))
    if not sides:
        raise TaskError(
            f"{sites.files[0]}: expected JPEG, PNG, BMP, WebP or TIFF images, and could read none. The paths in a "
            "manifest are relative to its folder"
        )
    return statistics.median_high(sides)


def _propose_criteria_columns(sites: Sites, target: str, person: str | None, include: Sequence[str]) -> dict[str, Any]:
    """Return the schema of the columns that the inclusion criteria read, other than the target."""
    input_names = tuple(name for name in sites.names if name != target)
    # A criterion is a text that starts with its column's name.
    if not any(criterion.startswith(input_names) for criterion in include):
        return {}
    proposal = propose(sites, target, DEFAULT_MODEL, person or "")  # with None, it would look for a person column
    table = with_criteria(proposal.table, include)
    return {name: table.columns[name].model_dump(mode="json") for name in table.include}
