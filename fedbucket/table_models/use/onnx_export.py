"""Export a table model to ONNX. The graph includes the preprocessing, so its inputs are the raw columns.

Each column is one input of shape (n,): float64 for a number, with NaN for a missing one, and strings for a category or
a date. The outputs are `prediction`, shape (n,), and for a classification `probabilities`, shape (n, classes).

The functions here pass a tensor by its name in the graph, so its type is `str`.
"""

import json
from collections.abc import Iterator, Sequence
from itertools import product
from unicodedata import normalize

import numpy as np
from onnx import TensorProto, ValueInfoProto, checker, helper, load_from_string

from fedbucket._version import __version__
from fedbucket.learners.prediction.onnx_graph import Graph
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric
from fedbucket.table_models.use.onnx_dates import can_parse, parse_dates, parse_iso_dates
from fedbucket.tables.checks.misreading import list_unsupported_dates
from fedbucket.tables.formats.cells import cell_to_level
from fedbucket.tables.formats.normalising import parse_day, parse_number
from fedbucket.tables.formats.raw import RawColumn, thousands_mark
from fedbucket.tables.formats.sources import RawBlock
from fedbucket.tables.rows.encoding import parse_level_indices, range_ends
from fedbucket.tables.rows.level_labels import index_levels
from fedbucket.tables.rows.parsing import parse_raw

_OPSET = 20  # the first version with StringSplit and RegexFullMatch
# Both are keyed by the opset version of ai.onnx.ml that the graph needs.
_IR_VERSIONS = {2: 9, 5: 10}  # the version of the ONNX file format
_OLDEST_RUNTIMES = {2: "1.17", 5: "1.21"}  # the oldest version of onnxruntime that runs the file
_MAX_DECIMAL_ZEROS = 6  # the level "1" may be written as "1.0", "1.00" and so on, with up to this many zeros
# The texts that `cell_to_level` recognises in any mixture of lower and upper case.
_CASELESS = ("true", "false", "", "na", "n/a", "nan", "null", "<na>", "#n/a", "?")


def to_onnx(model: TableModel, declared: FileFormat | None = None) -> bytes:
    """Return the model as an ONNX file; raises TaskError for a date format that ONNX cannot parse.

    Args:
        declared: a site's `[file]` section, whose units, codes, category maps and date formats the graph then applies.
    """
    graph = Graph()
    table = model.table
    declared = _effective_declaration(model, declared)
    parsed = {
        name: _parse_column(graph, name, column, table.version, declared) for name, column in table.features.items()
    }
    scores = model.add_onnx_scores(graph, parsed)
    inputs = []
    for name, column in table.features.items():
        dtype = TensorProto.DOUBLE if column.kind == "numeric" else TensorProto.STRING
        inputs.append(helper.make_tensor_value_info(name, dtype, ["rows"]))
    outputs = _add_outputs(graph, model, scores)

    exported = helper.make_model(
        helper.make_graph(graph.nodes, f"{table.model} model", inputs, outputs, graph.constants),
        # The domain "" holds ONNX's standard operators.
        opset_imports=[helper.make_opsetid("", _OPSET), helper.make_opsetid("ai.onnx.ml", graph.ml_opset)],
        ir_version=_IR_VERSIONS[graph.ml_opset],
        producer_name="fedbucket",
        producer_version=__version__,
    )
    properties = {"table": table.to_bytes().decode(), "privacy": model.privacy}
    properties["inputs"] = "\n".join(describe_inputs(model, declared))
    properties["notices"] = "\n".join(notice.line for notice in model.notices)
    helper.set_model_props(exported, {"classes": json.dumps(model.classes), **properties})
    checker.check_model(exported)
    return bytes(exported.SerializeToString())


def oldest_runtime(content: bytes) -> str:
    """Return the oldest version of onnxruntime that can run a file written by `to_onnx`."""
    opsets = {opset.domain: opset.version for opset in load_from_string(content).opset_import}
    return _OLDEST_RUNTIMES[opsets["ai.onnx.ml"]]


def describe_inputs(model: TableModel, declared: FileFormat | None = None) -> Iterator[str]:
    """Yield one line per input of the graph, which describes the accepted values and the handling of other values."""
    declared = _effective_declaration(model, declared)
    accepts_other_spellings = model.table.version > 1  # other cases of a level, and ISO dates
    for name, column in model.table.features.items():
        in_file = declared.column(name)
        codes = _list_missing_codes(declared, name, column)
        if isinstance(column, Numeric):
            unit = f" in {column.unit}" if column.unit else ""
            if in_file.factor != 1 or in_file.offset != 0:
                unit = f" in the site's unit (the graph computes value × {in_file.factor:g} + {in_file.offset:g})"
            accepted = f"float64{unit}; NaN is missing"
        elif isinstance(column, Category):
            site_levels = in_file.levels or ()
            distinct_levels = dict.fromkeys([*site_levels, *column.levels])
            levels = ", ".join(map(repr, distinct_levels))
            cases = " (also in lower, upper or title case)" if accepts_other_spellings else ""
            accepted = f"string, one of {levels}{cases}; other spellings may count as an unknown category"
        else:
            formats = _date_format(declared, name, column) or "%Y-%m-%d"
            if accepts_other_spellings and formats != "%Y-%m-%d":
                formats += " or %Y-%m-%d"
            accepted = f"string, a date as {formats}; other spellings may count as missing"

        if codes:
            accepted += f"; missing-value codes: {', '.join(codes)}"
        source = f" (the file's {in_file.name!r})" if in_file.name else ""
        yield f"{name!r}{source}: {accepted}"


def _effective_declaration(model: TableModel, declared: FileFormat | None) -> FileFormat:
    """Return the `[file]` section that `predict` applies. A schema of version 1 ignores that section."""
    if declared is not None and model.table.version > 1:
        problem = next(list_unsupported_dates(model.table, declared), None)
        if problem:
            raise TaskError(problem)
        return declared.model_copy(update={"reading_version": model.reading_version})
    return FileFormat(reading_version=model.reading_version)


def _list_missing_codes(declared: FileFormat, name: str, column: Numeric | Category | Date) -> list[str]:
    return [*declared.missing, *declared.column(name).missing, *column.missing_codes]


def _date_format(declared: FileFormat, name: str, column: Date) -> str | None:
    return declared.column(name).date_format or declared.date_format or column.format


def _parse_column(
    graph: Graph, name: str, column: Numeric | Category | Date, version: int, declared: FileFormat
) -> str:
    """Add the nodes that parse an input. They give level indices, numbers or ordinal days, by the column's kind."""
    if isinstance(column, Category):
        index_by_spelling = _index_spellings(name, column, version, declared)
        unknown_index = len(column.levels)
        return graph.look_up(graph.strip(name), index_by_spelling, default=unknown_index)
    in_file = declared.column(name)
    codes = _list_missing_codes(declared, name, column)
    if isinstance(column, Numeric):
        thousands = thousands_mark(declared, name)
        values = _replace_missing_codes(graph, name, [parse_number(code, thousands) for code in codes])
        if in_file.factor != 1 or in_file.offset != 0:
            values = graph.op("Add", graph.op("Mul", values, float(in_file.factor)), float(in_file.offset))
        return graph.op("Where", graph.op("IsInf", values), np.nan, values)

    date_format = _date_format(declared, name, column)
    if not can_parse(date_format):
        raise TaskError(
            f"ONNX cannot parse the dates of {name!r}, whose format is {date_format!r}: expected years, months, days "
            "and times, with a separator beside any month name. Use `fedbucket predict` or `fedbucket.load`"
        )
    days = parse_dates(graph, name, date_format)
    if version > 1 and date_format:  # from schema version 2, ISO dates are accepted besides the declared format
        iso = parse_iso_dates(graph, name)
        days = graph.op("Where", graph.op("IsNaN", iso), days, iso)
    return _replace_missing_codes(graph, days, [parse_day(code, date_format) for code in codes])


def _replace_missing_codes(graph: Graph, values: str, codes: Sequence[float]) -> str:
    """Return the values with NaN for each missing-value code."""
    for code in codes:
        if not np.isnan(code):  # a code such as "n/a" was parsed as NaN, and needs no replacement
            values = graph.op("Where", graph.op("Equal", values, code), np.nan, values)
    return values


def _index_spellings(name: str, column: Category, version: int, declared: FileFormat) -> dict[str, int]:
    """Map each accepted spelling to its level's index, by parsing the spellings as `predict` parses a column."""
    spellings = _list_spellings(name, column, version, declared)
    if version > 1:
        block = RawBlock({name: RawColumn(spellings)}, separator="")  # a file's separator affects only numbers
        parsed = parse_raw({name: column}, block, declared.model_copy(update={"twin_levels": True}))
        indices = parse_level_indices(column, parsed[name])
    else:
        indices = parse_level_indices(column, spellings)
    unknown_index = len(column.levels)  # the index of a text that matches no level
    return {text: index for text, index in zip(spellings, indices.tolist(), strict=True) if index < unknown_index}


def _list_spellings(name: str, column: Category, version: int, declared: FileFormat) -> list[str]:
    """Return the texts that may stand for a level or for a missing value, sorted.

    The graph can only look texts up, so the spellings are enumerated. They include "1.0" to "1.000000" for the level
    "1". Schema version 2 adds lower, upper and title case, each in the Unicode forms NFC and NFD.
    """
    levels = [*column.levels, *column.level_labels.values()]
    levels += [*(declared.column(name).levels or ()), *_list_missing_codes(declared, name, column)]
    spellings = {level.strip() for level in levels}
    for level in levels:
        spellings.add(cell_to_level(level))
        for zeros in range(1, _MAX_DECIMAL_ZEROS + 1):
            spellings.add(cell_to_level(level) + "." + "0" * zeros)
    for text in _CASELESS:  # in every mixture of lower and upper case
        letter_choices = zip(text, text.upper(), strict=True)
        spellings.update("".join(letters) for letters in product(*letter_choices))

    if version > 1:
        _, index_by_normalised_text = index_levels(column.levels)  # for yes and no, it also has "y", "1" and so on
        spellings |= index_by_normalised_text.keys()
        for text in list(spellings):
            for variant in (text, text.lower(), text.upper(), text.title(), text.capitalize()):
                spellings |= {normalize("NFC", variant), normalize("NFD", variant)}
    return sorted(spellings)


def within_agreed_range(graph: Graph, column: Numeric | Date, values: str, fill: float) -> tuple[str, str]:
    """Fill in missing values and clip to the schema's range. Returns the values and a mask of the missing values.

    If the schema has a substitute for missing values, they no longer count as missing. Otherwise they become `fill`.
    """
    if isinstance(column.missing, float):
        values = graph.op("Where", graph.op("IsNaN", values), column.missing, values)
    missing = graph.op("IsNaN", values)
    values = graph.op("Where", missing, fill, values)
    if column.range is not None:
        low, high = range_ends(column)
        values = graph.op("Clip", values, float(low), float(high))
    return values, missing


def _add_outputs(graph: Graph, model: TableModel, scores: str) -> list[ValueInfoProto]:
    """Add the outputs `prediction` and, for classes, `probabilities`.

    If an input has the same name as an output, underscores are appended to the output's name until it is unique.
    """

    def output(name: str, value: str, dtype: int, *shape: int) -> ValueInfoProto:
        while name in model.table.features:
            name += "_"
        graph.nodes.append(helper.make_node("Identity", [value], [name]))
        return helper.make_tensor_value_info(name, dtype, ["rows", *shape])

    if not model.classes:  # `scores` has the shape (n, 1) here, and (n, classes) otherwise
        # As in `predict`, the setting `never_negative` does not apply to a GLM or a survival model.
        is_glm_or_survival = model.table.is_regression
        if model.table.never_negative and not is_glm_or_survival:
            scores = graph.op("Where", graph.op("Less", scores, 0.0), 0.0, scores)
        return [output("prediction", graph.op("Squeeze", scores, [1]), TensorProto.DOUBLE)]
    if model.table.reverses_outputs:  # `model.classes` lists the two classes in the opposite order to `scores`
        scores = graph.op("Gather", scores, [1, 0], axis=1)
    labels = graph.op("Gather", model.classes, graph.op("ArgMax", scores, axis=1, keepdims=0))
    return [
        output("prediction", labels, TensorProto.STRING),
        output("probabilities", graph.op("Softmax", scores, axis=1), TensorProto.DOUBLE, len(model.classes)),
    ]
