"""`Result`, the public form of what a run found: its answer in words, and its tables as numbers."""

from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from functools import cached_property

from fedbucket.extras import own_errors
from fedbucket.learners.results.exhibits import Table
from fedbucket.learners.results.stored_tables import ESTIMATE_COLUMNS, DataTable, tabulate_estimates
from fedbucket.reports.content.baselines import average_sites
from fedbucket.reports.content.ending import explain_no_answer
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.text import describe_answer, describe_table, one_line
from fedbucket.reports.runs.released import select_released
from fedbucket.reports.runs.site_notices import remove_exact_count

_REHEARSAL = "This local run only rehearses privacy: all rows are on this machine"


class Result:
    """What a study found.

    Attributes:
        answer: one sentence; None if there is no result, or none yet.
        notices: all that qualifies the answer.
        methods: the paragraph for a paper.
        privacy: the guarantee, and whether the run only rehearsed it.

    Example:
        fedbucket.open("runs/study").result.estimates.frame()
    """

    def __init__(self, recorded: Recorded, reword: Callable[[str], str] = str) -> None:
        self.notices = tuple(notice.reworded(reword) for notice in recorded.result.notices)
        self._found = replace(recorded.result, notices=self.notices)
        self._recorded = recorded
        self.answer = str(self._found.answer) if self._found.answer else None
        self.methods = " ".join(self._found.methods)
        self.privacy = _describe_privacy(recorded)

    @cached_property
    def estimates(self) -> DataTable:
        """The main figures with their 95 % intervals: coefficients, metrics on held-out rows, or descriptive figures.

        The columns start with term, estimate, low, high and p.

        Example:
            run.result.estimates.frame().set_index("term")
        """
        return self._found.main_figures or tabulate_estimates(self._found.estimates)

    @cached_property
    def tables(self) -> dict[str, DataTable]:
        """Every table with all its digits, by name.

        Example:
            run.result.tables["survival"].frame()
        """
        plotted = [_tabulate_marks(table) for table in self._found.list_tables(with_details=True) if table.is_forest]
        taken = {table.name for table in self._found.data}  # these may be on another scale, such as log odds
        plotted = [table._replace(name=f"{table.name}-plot") if table.name in taken else table for table in plotted]
        tables = [self.estimates, *plotted, *self._found.data, *_tabulate_comparison(self._recorded)]
        return {table.name: table for table in tables}

    def __repr__(self) -> str:
        lines = [] if self.answer else [explain_no_answer(self._recorded.run)]
        lines += describe_answer(self._found)
        main_table = next(self._found.list_tables(), None)
        if main_table is not None:
            lines += describe_table(main_table)
        return "\n".join([*lines, "", one_line(f"Privacy: {self.privacy}")])

    def _repr_html_(self) -> str:
        with own_errors("report"):
            from fedbucket.reports.render.notebook import render_cell

        return render_cell(self._found, self.answer or explain_no_answer(self._recorded.run), self.privacy)


def remove_exact_figures(result: Result, model_fields: Collection[str]) -> Result:
    """Return a private result with only its notices and released figures, and any other as it is.

    Args:
        model_fields: as for `select_released`.
    """
    if not result._recorded.run.private:
        return result
    notices = tuple(remove_exact_count(notice) for notice in result.notices)
    released = Result(select_released(result._recorded, model_fields, notices))
    released.notices = notices  # in their first order and wording
    released._found = replace(released._found, notices=notices)
    return released


def _describe_privacy(recorded: Recorded) -> str:
    privacy = recorded.result.privacy
    run = recorded.run
    assert privacy is not None, "a run's result states its privacy"
    if run.bucket_only:
        return f"{privacy.brief}."
    if run.privacy.get("ledgers") == "named":
        uncharged = ""
    else:
        uncharged = ", and no real budget is charged"
    return f"{privacy.brief}. {_REHEARSAL}{uncharged}."


def _tabulate_marks(table: Table) -> DataTable:
    """Return the numbers of a forest plot, on the scale that it shows, with the caption that says what they are."""
    rows = []
    heading = ""
    for row in table.rows:
        if not row.cells:
            heading = row.label
            continue
        term = row.full_label or (f"{heading}, {row.label}" if row.is_indented else row.label)
        rows.append((term, row.mark.value, row.mark.low, row.mark.high) if row.mark else (term, None, None, None))
    about = (table.caption, table.head[table.plotted + 1])
    return DataTable(table.name, (*ESTIMATE_COLUMNS[:4], "caption", "measure"), [(*row, *about) for row in rows])


def _tabulate_comparison(recorded: Recorded) -> Iterator[DataTable]:
    """Yield what each model reaches on each site's held-out rows, on a common test set, and on average."""
    rows = []
    run = recorded.run
    sites = [(each.client, each.rows, each.results) for each in run.by_client]
    for site, size, results in [("(test set)", run.test_examples, run.results), *sites]:
        for metric, result in results.items():
            gains = {model: (each.gain, each.low, each.high) for model, each in result.gains.items()}
            for model, value in result.values.items():
                rows.append((site, metric, model, value, size, *gains.get(model, (None, None, None))))
    if rows:
        yield DataTable(
            "comparison", ("site", "metric", "model", "value", "rows", "gain", "gain_low", "gain_high"), rows
        )
    metrics = dict.fromkeys(metric for each in run.by_client for metric in each.results)
    if metrics:
        means = [(metric, *each) for metric in metrics for each in average_sites(run, metric).items()]
        yield DataTable("means", ("metric", "model", "value"), means)
