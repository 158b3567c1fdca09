"""`Result`, a run's findings in the Python API: its answer in words, and its tables as numbers."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any

from fedbucket.extras import wrap_user_errors
from fedbucket.learners.results.exhibits import Table
from fedbucket.learners.results.stored_notices import read_notices, store_notices
from fedbucket.learners.results.stored_tables import DataTable, tabulate_estimates
from fedbucket.reports.content.ending import explain_no_answer
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.content.site_comparison import average_sites
from fedbucket.reports.render.text import describe_answer, describe_table, one_line
from fedbucket.reports.runs.released import select_released
from fedbucket.reports.runs.site_notices import remove_exact_count

_REHEARSAL = "This local run only rehearses privacy: all rows are on this machine"


class Result:
    """What a study found.

    Args:
        reword: a function that rewrites the text of each notice. The default leaves the text unchanged.

    Attributes:
        answer: one sentence; None if there is no result, or none yet.
        notices: the warnings and notes that qualify the answer.
        methods: a paragraph for the methods section of a paper.
        privacy: the guarantee. For a local run, it adds that privacy was only rehearsed, with all rows on one machine.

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

        The columns start with term, estimate, low, high and p. A regression's coefficients are for an increase of 1 in
        their inputs, and add the columns ratio, ratio_low and ratio_high. A baseline table's intervals do not include
        sampling error. A withheld figure is NaN, except that a prediction model has no row for it. A task or a
        script has only its private score, if any: see also `tables["comparison"]`.

        Example:
            run.result.estimates.frame().set_index("term")
        """
        return self._found.main_figures or tabulate_estimates(self._found.estimates)

    @cached_property
    def tables(self) -> dict[str, DataTable]:
        """Every table by name, with unrounded numbers. Each has a method `frame()`.

        - A forest plot, such as "odds-ratios", has the scale of the report. If a table of data has the same name, the
          plot's name ends in "-plot": "by-site" holds coefficients, and "by-site-plot" ratios.
        - An additive model has "importance" and "effects", and "pair-effects" and "site-effects" if it fitted those. In
          "effects", numbers are in the column value, and categories and dates in level.
        - A local run has "comparison", with each model's metrics and the federated model's gain, and "means" over the
          sites. Both are exact, so ε does not cover them.

        Example:
            run.result.tables["survival"].frame()
        """
        data_names = {table.name for table in self._found.data}
        plotted = []
        for exhibit in self._found.list_tables(with_details=True):
            if not exhibit.is_forest:
                continue
            plot_table = _tabulate_forest_plot(exhibit)
            if plot_table.name in data_names:  # keep both, because the data may be on another scale, such as log odds
                plot_table = plot_table._replace(name=f"{plot_table.name}-plot")
            plotted.append(plot_table)
        tables = [self.estimates, *plotted, *self._found.data, *_tabulate_comparison(self._recorded)]
        return {table.name: table for table in tables}

    def __repr__(self) -> str:
        lines = []
        if not self.answer:
            lines.append(explain_no_answer(self._recorded.run))
        lines += describe_answer(self._found)
        main_table = next(self._found.list_tables(), None)
        if main_table is not None and self._found.comparison is None:
            lines += describe_table(main_table)
        return "\n".join([*lines, "", one_line(f"Privacy: {self.privacy}")])

    def _repr_html_(self) -> str:
        with wrap_user_errors("report"):
            from fedbucket.reports.render.notebook import render_cell

        return render_cell(self._found, self.answer or explain_no_answer(self._recorded.run), self.privacy)


def dump_result(result: Result, model_fields: Collection[str]) -> dict[str, Any]:
    """Return a result's records as plain data. Under DP, they hold only its notices and the released numbers.

    Args:
        model_fields: the fields of the summary that were read from the released model.
    """
    recorded = result._recorded
    notices = result.notices
    if recorded.run.private:
        notices = tuple(remove_exact_count(notice) for notice in notices)
        recorded = select_released(recorded, model_fields, notices)
    return {"summary": dict(recorded.summary), "rounds": list(recorded.rounds), **store_notices(notices)}


def restore_result(stored: Mapping[str, Any]) -> Result:
    """Return the result that `dump_result` has stored."""
    result = Result(Recorded(stored["summary"], stored["rounds"], scores={}))
    # The result has rebuilt its notices from the summary, which can reorder and reword them. Restore them.
    result.notices = read_notices(stored)
    result._found = replace(result._found, notices=result.notices)
    return result


def _describe_privacy(recorded: Recorded) -> str:
    privacy = recorded.result.privacy
    run = recorded.run
    assert privacy is not None, "a run's result states its privacy"
    if run.local_state:  # the bucket does not record which ledgers the run charges
        return f"{privacy.brief}. {_REHEARSAL}."
    if run.bucket_only:  # read from the parent bucket, not from a local run's folder
        return f"{privacy.brief}."
    if run.stated_privacy.ledgers == "named":  # the run charged the real ledgers that the client.toml files name
        return f"{privacy.brief}. {_REHEARSAL}."
    return f"{privacy.brief}. {_REHEARSAL}, and no real budget is charged."


def _tabulate_forest_plot(table: Table) -> DataTable:
    """Return a forest plot's estimates and intervals, on the plotted scale. Each row repeats the plot's caption."""
    _label_heading, *cell_headings = table.head
    measure = cell_headings[table.plotted]
    rows = []
    heading = ""
    for row in table.rows:
        if not row.cells:  # a row without cells is the heading of the indented rows below it
            heading = row.label
            continue
        term = row.label
        if row.full_label:
            term = row.full_label
        elif row.is_indented:
            term = f"{heading}, {row.label}"
        figures: tuple[float | None, ...] = (None, None, None)
        if row.mark:  # the row's point and interval in the plot
            figures = (row.mark.value, row.mark.low, row.mark.high)
        rows.append((term, *figures, table.caption, measure))
    return DataTable(table.name, ("term", "estimate", "low", "high", "caption", "measure"), rows)


def _tabulate_comparison(recorded: Recorded) -> Iterator[DataTable]:
    """Yield each model's metrics on a common test set and at each site, and then their means over the sites.

    In a baseline's row, "gain" is the federated model's improvement over that baseline.
    """
    run = recorded.run
    sites = [(client.client, client.rows, client.results) for client in run.by_client]
    rows = []
    test_set = ("(test set)", run.test_examples, run.results)
    for site, size, results in [test_set, *sites]:
        for metric, result in results.items():
            gains = {model: (gain.gain, gain.low, gain.high) for model, gain in result.gains.items()}
            for model, value in result.values.items():
                gain_cells = gains.get(model, (None, None, None))
                rows.append((site, metric, model, value, size, *gain_cells))
    if rows:
        columns = ("site", "metric", "model", "value", "rows", "gain", "gain_low", "gain_high")
        yield DataTable("comparison", columns, rows)

    metrics = dict.fromkeys(metric for client in run.by_client for metric in client.results)
    means = []
    for metric in metrics:
        means += [(metric, model, mean) for model, mean in average_sites(run, metric).items()]
    if metrics:
        yield DataTable("means", ("metric", "model", "value"), means)
