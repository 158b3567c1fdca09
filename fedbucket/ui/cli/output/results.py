"""What a finished run prints."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.comparison import MODEL_ORDER, Result
from fedbucket.learners.results.rounding import describe_count
from fedbucket.protocol.endings import ending
from fedbucket.protocol.privacy.statement import SCRATCH_LEDGERS, list_subjects
from fedbucket.reports.content.ending import has_failed
from fedbucket.reports.content.reader import read_settings
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.text import (
    COLUMNS,
    abridge_table,
    align,
    describe_result,
    list_warnings,
    one_line,
    wrap_line,
)
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.journal import read_rounds
from fedbucket.wording import DASH, count, duration, gained, metric, model_label

MOST_LINES = 15
"""How many lines end a run, besides its warnings. Only the table gives way to this limit."""
_MOST_TABLE_LINES = 7
_WIDEST = 3  # metrics side by side
_LABEL = " " * len("Privacy  ")


def results_in_words(folder: RunFolder, summary: dict[str, Any], verbose: bool = False) -> str:
    """Return the answer, its warnings, the start of the main table, the privacy and the next step.

    Args:
        verbose: return every table, the methods, and what ε does not cover.
    """
    recorded = Recorded(summary, read_rounds(folder.rounds), {})
    result = recorded.result
    head = wrap_line(_describe_ending(recorded))
    foot = [*_describe_best(folder, summary), *describe_privacy(recorded, verbose), *_list_next_steps(folder, recorded)]
    if verbose:
        methods = ["", "Methods", *wrap_line(" ".join(result.methods))]
        return "\n".join([*head, *describe_result(result, with_details=True), *methods, "", *foot])
    answer = [line for text in (result.answer, *result.context) if text for line in wrap_line(str(text))]
    notes = sum(notice.severity == "note" for notice in result.notices)
    room = MOST_LINES - len(head) - len(answer) - notes - len(foot) - 2
    main_table = next(result.list_tables(), None) if result.answer else None
    if main_table:
        rows = abridge_table(main_table, min(room, _MOST_TABLE_LINES))
    else:
        rows = []
    return "\n".join([*head, *answer, *list_warnings(result), *([""] if rows else []), *rows, "", *foot])


def _describe_ending(recorded: Recorded) -> str:
    run = recorded.run
    summary = recorded.summary
    if run.finished != "rounds" or has_failed(run):
        return f"{run.name} {ending(summary['rounds'], str(run.finished))}"
    took = f" in {duration(run.seconds)}" if run.seconds else ""
    size = count(summary["rounds"], "round")
    flow = recorded.result.flow
    if flow is not None and flow.used is not None and not recorded.result.estimates:
        size = describe_count(flow.used, flow.nouns)
        if summary.get("exact_rows"):
            size = f"{summary['exact_rows']:,} rows" + (" (exact, not covered by ε)" if run.private else "")
    return f"Finished {run.name}{took}: {count(len(run.clients), 'site')}, {size}"


def _describe_best(folder: RunFolder, summary: Mapping[str, Any]) -> list[str]:
    best = summary.get("best")
    if not best:
        return []
    figure = f"shared {best['metric']} {metric(best['metric'], best['value'])}"
    where = f"{relative_path(folder.best_model)}, after round {best['round']} ({figure})"
    return wrap_line(f"Best     {where}; the results are those of the last model", _LABEL)


def describe_privacy(recorded: Recorded, verbose: bool = False) -> Iterator[str]:
    """Yield the guarantee, and what it does not cover: in one line unless `verbose`."""
    stated = recorded.run.privacy
    privacy = recorded.result.privacy
    assert privacy is not None, "a run's result states its privacy"
    is_scratch = stated.get("ledgers") == "scratch"
    uncharged = ""
    if is_scratch and not verbose:
        uncharged = "; real budgets were not charged"
    yield from wrap_line(f"Privacy  {privacy.brief}{uncharged}", _LABEL)
    subjects = list(stated.get("outside") or ())
    if subjects and verbose:
        yield from wrap_line(f"{_LABEL}Not covered by ε: {list_subjects(subjects)}.", _LABEL)
    elif subjects:
        yield _abridge_subjects(subjects)
    if verbose and is_scratch:
        yield from wrap_line(_LABEL + SCRATCH_LEDGERS, _LABEL)


def _abridge_subjects(subjects: Sequence[str]) -> str:
    """Return as many of the subjects that ε does not cover as fit one line, and how many more there are."""
    for shown in range(len(subjects), 0, -1):
        more = ""
        if shown < len(subjects):
            more = f"; and {len(subjects) - shown} more (--verbose)"
        line = one_line(f"{_LABEL}Not covered by ε: {list_subjects(subjects[:shown])}{more}")
        if len(line) <= COLUMNS:
            break
    if len(line) <= COLUMNS:
        return line
    return f"{_LABEL}Not covered by ε: {len(subjects)} exceptions (--verbose)"


def _list_next_steps(folder: RunFolder, recorded: Recorded) -> Iterator[str]:
    yield one_line(f"Report   {relative_path(folder.report)}")
    run = shlex.quote(str(relative_path(folder.path)))
    settings = read_settings(recorded.summary)
    if recorded.result.answer is None:
        step = f"status {run}"
    elif settings is not None and (kind := kind_of(settings)).can_predict and kind.holds_out_rows:
        step = f"predict {run} NEW.csv --out predictions.csv"
    else:
        step = f"export {run} --to docx"
    yield one_line(f"next: fedbucket {step}")


def relative_path(path: Path) -> Path:
    """Return a path from the working directory, if it lies below that."""
    if path.is_relative_to(Path.cwd()):
        return path.relative_to(Path.cwd())
    return path


def results_table(title: str, constant: str, results: Mapping[str, Result]) -> list[str]:
    """Return as lines what each model reaches on the same rows, and what the federated one gains over it.

    Args:
        title: which rows these are.
        constant: what the constant answer is called.
        results: by metric.
    """
    if len(results) > _WIDEST:
        items = list(results.items())
        parts = [dict(items[start : start + 2]) for start in range(0, len(items), 2)]
        return [line for part in parts for line in results_table(title, constant, part)]
    head = [title, *(text for name in results for text in (name, "federated gains"))]
    models = [model for model in MODEL_ORDER if any(model in result.values for result in results.values())]
    rows = [
        [model_label(model, constant), *chain(*(_reached(each, model) for each in results.values()))]
        for model in models
    ]
    return table([head, *rows])


def _reached(result: Result, model: str) -> tuple[str, str]:
    if model in result.values:
        value = metric(result.metric, result.values[model])
    else:
        value = DASH
    return value, gained(result.metric, result.gains[model]) if model in result.gains else ""


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return an empty line, and the rows with their columns aligned."""
    return ["", *align(rows)]
