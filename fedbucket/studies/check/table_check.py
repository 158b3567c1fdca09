"""Check a client's table against a federation's schema and declared counts, for `check` and `approve`.

An *exact* study sends sums without noise. A site's `min_rows` is the smallest group of rows that such a sum may cover.
In `TableFindings.cells`, a *cell* is such a group, as in a contingency table. Elsewhere it is one value in the file.

A `Checked` holds the counts from reading the table. Its `trained` and `held_out` are numbers of rows.
"""

from collections.abc import Iterator
from dataclasses import replace

from fedbucket.learners.site import Site
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.statement import NOT_NOISED
from fedbucket.protocol.settings import ClientEntry, ClientSettings, FederationSettings, Numeric, Table
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.studies.check.table_findings import TableFindings, count_units
from fedbucket.table_models.sums.table_sums import divide_as_declared
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.fitness import Fitness
from fedbucket.tables.detect.file_section import format_declaration
from fedbucket.tables.rows.holdout import HELD_OUT
from fedbucket.tables.rows.sizes import round_up_count, widen_for_network
from fedbucket.wording import count, join_first_few, percent, series

_SIZE_TOLERANCE = 0.1  # the share by which a declared size may differ from the true size
_ROUNDING_STEP = 10  # `join` rounds a declared size up to a multiple of this, or more coarsely
_INVALID_CELLS_SHOWN = 3  # examples of invalid cells per column


def check_table(
    fitness: Fitness,
    client: ClientSettings,
    settings: FederationSettings,
    site: Site | None,
    size: Notice | None = None,
) -> TableFindings:
    """Return the findings on a table.

    Args:
        site: used to try the task's encoding of rows, and to count the rows of an exact sum. None skips both.
        size: the warning from `judge_size` about a table that is large for the memory, if there is one.
    """
    checked = fitness.checked
    table = settings.table
    entry = settings.entry(client.id)
    assert table is not None, "only a table has a schema"
    notes = [*_describe_copies(checked, table), *_describe_quartiles(checked, table), *fitness.notes]
    if site:
        notes += site.list_missing_requirements()  # only notes, because the rounds may run on another machine
    findings = TableFindings(
        client.id,
        settings,
        fitness,
        checked,
        client.min_rows,
        declared=entry.examples if entry else None,
        as_declared=entry is None or _is_as_declared(entry, checked, settings),
        notes=notes,
        input_notices=[size] if size else [],
    )
    if site is None or fitness.problems or checked.missing_columns:
        return findings

    usable_rows = site.count_summed_rows()
    # `_describe_rows` reports `checked.trained` − `usable_rows` rows as left out. Unusable held-out rows, such as
    # unreadable images, belong in that figure too, so move them from `checked.held_out` to `checked.trained`.
    unusable_held_out = site.count_unusable_held_out()
    counts = {"trained": checked.trained + unusable_held_out, "held_out": checked.held_out - unusable_held_out}
    findings = replace(
        findings,
        checked=checked.model_copy(update=counts),
        usable_rows=usable_rows,
        unreadable_files=site.list_unreadable_files(),
    )
    if usable_rows and settings.sends_exact_sums:
        findings = replace(findings, cells=site.list_cells())
    findings = replace(findings, input_notices=[*findings.input_notices, *site.list_input_warnings()])
    if checked.trained:
        findings = replace(findings, row_dependence=site.find_row_dependence())
    return findings


def _is_as_declared(entry: ClientEntry, checked: Checked, settings: FederationSettings) -> bool:
    """Return whether the declared size suits the table, by any of the ways in which a size can be declared.

    The size may be an upper bound from `fedbucket offer`, a count before the inclusion criteria from `fedbucket join`,
    a count of persons, or about the number of rows (or protected persons) that the study uses.
    """
    # Under some privacy guarantees, a table with more training rows than declared cannot be used at all.
    if not settings.may_train_on(entry.id, checked.trained):
        return False
    trained, held_out = count_units(checked, settings)
    # A study on all rows may inherit its size from one that holds out a fifth. `divide_as_declared` allows for that.
    return (
        settings.is_within_offer(entry.id, trained)
        or _declares_whole_table(entry.examples, checked, settings)
        or _declares_persons(entry, checked, settings)
        or entry.fits(*divide_as_declared(settings, trained, held_out))
    )


def _declares_whole_table(declared: int, checked: Checked, settings: FederationSettings) -> bool:
    """Return whether a member's declared size suits its table before the inclusion criteria, as `join` counts it.

    Any size from the training rows alone up to all rows is accepted, with a tolerance at both ends.
    """
    if not settings.in_consortium or settings.table is None or settings.protects_persons:
        return False
    labelled_rows = checked.rows
    target = checked.columns.get(settings.table.target)
    if target:
        labelled_rows -= target.missing
    training_rows = labelled_rows - labelled_rows // HELD_OUT  # one row in HELD_OUT is held out
    smallest = (1 - _SIZE_TOLERANCE) * training_rows
    largest = max((1 + _SIZE_TOLERANCE) * checked.rows, checked.rows + _ROUNDING_STEP)
    if settings.uses_dp and not settings.uses_sums:  # `start` widens the card, which may already count all rows
        largest = widen_for_network(round_up_count(max(1, checked.rows)))
    return smallest <= declared <= largest


def _declares_persons(entry: ClientEntry, checked: Checked, settings: FederationSettings) -> bool:
    """Return whether, in an exact study, the declared size matches the number of persons instead of rows."""
    if checked.trained_persons is None or not settings.sends_exact_sums:
        return False
    return entry.fits(*divide_as_declared(settings, checked.trained_persons, held_out=0))


def _describe_copies(checked: Checked, table: Table) -> Iterator[str]:
    if table.encoder is None or not checked.copies:
        return
    is_split_by_content = table.holdout == "secret" or table.encoder.reads == "text"
    if table.person is None and is_split_by_content:  # copies then fall on the same side of the split
        effect = "Copies count as separate rows, and make the confidence intervals too narrow"
    else:
        effect = "Copies count as separate rows, and can be both trained on and held out"
    yield (
        f"{table.encoder.column!r} has {count(checked.copies, 'identical copy', 'identical copies')} of other "
        f"{table.encoder.reads}s. {effect}: remove any that are mistakes"
    )


def _describe_quartiles(checked: Checked, table: Table) -> Iterator[str]:
    for name, quartiles in checked.quartiles.items():
        column = table.columns[name]
        if not isinstance(column, Numeric):
            continue
        if column.plausible:
            low, high = column.plausible
            expectation = f"the plausible range is {low:g} to {high:g}"
            if column.unit:
                expectation += f" “{column.unit}”"
        else:  # only a column with a plausible range or a unit has quartiles
            expectation = f"the agreed unit is “{column.unit}”"
        values = series([f"{quartile:.4g}" for quartile in quartiles])
        yield f"{name!r} has the quartiles {values}; {expectation}"


def describe_findings(findings: TableFindings, source: str) -> Iterator[str]:
    """Yield one line per finding, and then the verdict."""
    yield from describe_counts(findings, source)
    notices = findings.notices
    if findings.row_dependence:
        notices = [findings.row_dependence, *notices]
    for notice in notices:
        yield notice.line
        yield from notice.snippet_lines
    for problem in findings.problems:
        yield f"problem: {problem}"
    yield NOT_NOISED
    yield describe_verdict(findings.fits, source, findings.settings.name)


def describe_verdict(fits: bool, source: str, federation: str) -> str:
    """Return the last line of a check."""
    verdict = "fits" if fits else "does not fit"
    return f"{source} {verdict} what was agreed for {federation}; nothing was sent"


def describe_counts(findings: TableFindings, source: str) -> Iterator[str]:
    """Yield the findings that are neither notices nor problems."""
    checked = findings.checked
    if checked.missing_columns:
        missing = join_first_few(checked.missing_columns)
        yield f"{source} lacks agreed columns: {missing}; rename them in the file, or change the schema"
    if checked.unknown_columns:
        yield f"ignored, because they are not in the schema: {join_first_few(checked.unknown_columns)}"
    if not checked.missing_columns:
        yield f"{checked.rows} rows: {checked.trained} to train on, {checked.held_out} held out for evaluation"
        yield from _describe_rows(findings)
        yield from _describe_minimum(findings)
    if findings.invalid_columns:
        invalid = join_first_few(findings.invalid_columns)
        yield f"most cells do not match the schema in {invalid}: check their unit, spelling and format"
    if checked.skipped_lines:
        line_numbers = [str(line) for line in checked.skipped_lines]
        yield f"left out as malformed: {count(len(line_numbers), 'line')} ({join_first_few(line_numbers)})"
    yield from (f"note: {note}" for note in findings.notes if note not in findings.fitness.doubts)
    if findings.fitness.proposed:
        yield f"detected, and written to client.toml by --fix:\n\n{format_declaration(findings.fitness.proposed)}"


def _describe_minimum(findings: TableFindings) -> Iterator[str]:
    """Yield how many rows the exact sums would cover, and how that compares with the site's `min_rows`."""
    settings = findings.settings
    min_rows = findings.min_rows
    if min_rows and not settings.uses_dp and not settings.uses_sums:
        yield f"min_rows = {min_rows} does not apply: this model sends trained weights, not sums"
    if not findings.cells:
        return
    coverage_text = f"exact sums would cover {count(findings.usable_rows or 0, 'row')}"
    if findings.summed_persons:
        coverage_text += f" of {count(findings.summed_persons, 'person')}"
    if findings.smallest_cell is not None:
        coverage_text += f" (the smallest cell: {findings.smallest_cell})"
    # `small_cells` has the cells for which the study is refused. The notice is about those that only get a warning.
    if findings.small_cells or any(notice.code == "small-crossed-cell" for notice in findings.notices):
        yield coverage_text  # a cell is too small, so do not claim that `min_rows` is met
    elif min_rows is None:
        yield f"{coverage_text}; min_rows in client.toml sets a minimum"
    else:
        yield f"{coverage_text}, which meets min_rows = {min_rows}"
    if min_rows and 0 < findings.checked.held_out < min_rows:
        yield f"the {findings.checked.held_out} held-out rows are fewer than min_rows, so they are not used"


def _describe_rows(findings: TableFindings) -> Iterator[str]:
    """Yield which rows are left out, the invalid cells, the classes, and how the size compares with the declaration."""
    checked = findings.checked
    guarantee = findings.settings.guarantee
    included_rows = checked.rows - checked.excluded
    criteria = describe_criteria(findings.table.include)
    if criteria:
        yield f"{included_rows} of {checked.rows} rows meet the inclusion criteria: {criteria}"
    if checked.without_target:
        yield f"left out: {count(checked.without_target, 'row')} without a known target or person"
    if findings.usable_rows and checked.trained != findings.usable_rows:
        incomplete_rows = checked.trained - findings.usable_rows
        yield f"left out: {count(incomplete_rows, 'row')} with an input that is missing, unlisted or not valid"
    yield from (f"counts as missing: {path!r} {reason}" for path, reason in findings.unreadable_files.items())
    yield from _describe_invalid_cells(checked)
    class_shares = {level: rows / (included_rows or 1) for level, rows in checked.classes.items()}
    classes = [f"{level} {percent(share)}" for level, share in class_shares.items()]
    if classes:
        yield f"classes: {series(classes)}"
    if guarantee is not None and guarantee.unit == "person":
        # `people` maps each identifier column to the largest number of rows that share one of its values.
        most_rows = max(checked.people.values(), default=0)
        persons = checked.trained_persons
        yield f"{persons} persons to train on ({findings.declared} declared), up to {most_rows} rows each"
        yield f"ε = {guarantee.epsilon:g} covers all rows of a person together ({guarantee.in_words})"
        return
    if not findings.as_declared and findings.usable_rows != 0:  # `usable_rows` is None if the rows were not counted
        advice = "any new declaration is public: round it, and count before the inclusion criteria"
        yield f"{findings.declared} rows are declared, but there are {checked.trained} to train on: {advice}"
    if not findings.summed_persons:  # with a person column, there is no need to guess which rows belong together
        yield from _describe_repeated_rows(findings)


def _describe_invalid_cells(checked: Checked) -> Iterator[str]:
    rows = checked.rows or 1
    labels = {"missing": "empty", "outside": "outside the agreed values", "unreadable": "not a number or date"}
    for name, column in checked.columns.items():
        counts = column.model_dump()
        shares = []
        for kind, label in labels.items():
            if counts[kind]:
                share = percent(counts[kind] / rows)
                shares.append(f"{share} {label}")
        if not shares:
            continue
        line = f"{name}: {series(shares)}"
        invalid_texts = list(checked.strays.get(name, ()))
        if invalid_texts:
            examples = ", ".join(repr(cell) for cell in invalid_texts[:_INVALID_CELLS_SHOWN])
            line += f" (such as {examples})"
        yield line


def _describe_repeated_rows(findings: TableFindings) -> Iterator[str]:
    """Yield the groups of rows that may belong to one person, and the ε of the largest group."""
    checked = findings.checked
    guarantee = findings.settings.guarantee
    group_sizes = {f"the same {name}": rows for name, rows in checked.people.items() if rows > 1}
    if checked.indistinguishable > 1:
        group_sizes["the same cells, and no identifier that tells them apart"] = checked.indistinguishable
    for common_trait, rows in group_sizes.items():
        yield f"up to {rows} rows have {common_trait}: do they belong to one person?"
    if group_sizes and guarantee and findings.epsilon_of_most_rows:
        # Round to three significant digits. Converting back to a number prints 1230 instead of 1.23e+03.
        rounded = float(f"{findings.epsilon_of_most_rows:.3g}")
        group_epsilon = f"ε = {rounded:g} instead of {guarantee.epsilon:g}"
        yield f"If so, a person with {max(group_sizes.values())} rows has {group_epsilon} ({guarantee.in_words})"
