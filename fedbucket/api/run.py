"""`Run`, which `fedbucket.open` returns: a run's records as plain objects and as pandas data frames."""

import warnings
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from fedbucket.api.loading import Source, load_model
from fedbucket.api.result import Result
from fedbucket.extras import wrap_user_errors
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.rows import Rows
from fedbucket.protocol import keys, system
from fedbucket.protocol.endings import AS_INTENDED, describe_run_end
from fedbucket.protocol.errors import RunStopped, TaskError
from fedbucket.protocol.records import Receipt
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.facts import ReportedRound
from fedbucket.reports.content.measurements import Account, Measurement, list_privacy_costs, measurements
from fedbucket.reports.content.run_summary import parse_run_summary
from fedbucket.reports.runs.export_files import export_by_suffix
from fedbucket.reports.runs.lookup import model_file, parent_bucket, read_recorded_run, run_path
from fedbucket.reports.runs.table_models import find_table_model, has_changed


class Run:
    """A snapshot of a finished or unfinished run, taken when it was opened.

    Args:
        place: its folder, its name under runs/, the URL of a parent bucket, or a client.toml.
        federation: the federation's name, if the bucket holds several.
        tasks: the task functions that it was run with, if any.
        reword: a function that rewrites the text of each notice. The default leaves the text unchanged.

    Attributes:
        place: the folder or bucket that was opened.
        summary: the content of summary.json or, for a bucket, the part of it that the bucket records.

    Example:
        run = fedbucket.open("runs/study")
        print(run.ending, run.ledger.frame())
    """

    def __init__(
        self,
        place: str,
        federation: str | None = None,
        tasks: Source | None = None,
        *,
        reword: Callable[[str], str] = str,
    ) -> None:
        system.escape_unprintable_output()
        self._reword = reword
        self.place = place
        self._federation = federation
        self._tasks = tasks
        with wrap_user_errors():
            self._recorded = read_recorded_run(place, federation)
        self.summary = self._recorded.summary

    def __repr__(self) -> str:
        return f"<fedbucket.Run {self._recorded.fields.name!r}: {self.ending}>"

    def _repr_html_(self) -> str:
        return self.result._repr_html_()

    @cached_property
    def result(self) -> Result:
        """The answer, its notices, and its tables as numbers.

        Example:
            run.result.estimates.frame()
        """
        with wrap_user_errors():
            return Result(self._recorded, self._reword)

    def export(self, path: str | Path) -> Path:
        """Export in the format of the suffix: .docx (paper), .html (report), or .safetensors or .onnx (model).

        Without a suffix, `path` is a folder for every table as CSV and every figure as SVG.

        Example:
            run.export("paper.docx")
        """
        with wrap_user_errors():
            export_by_suffix(self._recorded, self.place, self._federation, Path(path))
        return Path(path)

    @property
    def finished(self) -> bool:
        """Whether the run has ended and has its results."""
        return self._recorded.finished

    @property
    def ending(self) -> str:
        """A description of how the run ended, or of its progress so far."""
        summary = self._recorded.fields
        if summary.waiting:
            return "waiting for approvals"
        if summary.finished and summary.finished.reason:
            return describe_run_end(summary.finished.round, summary.finished.reason)
        closed_rounds = len(self.rounds) or summary.rounds  # a site's credentials cannot read the rounds' records
        return f"{closed_rounds} rounds so far"

    @cached_property
    def rounds(self) -> Rows[ReportedRound]:
        """Every closed round: the clients that were averaged or absent, and the metrics of the resulting model.

        Example:
            clients_per_round = [len(round.cohort) for round in run.rounds]
        """
        return Rows(self._recorded.run.rounds)

    @cached_property
    def metrics(self) -> Rows[Measurement]:
        """Every measured value, by round, name and client.

        Example:
            run.metrics.frame().query("name == 'test/accuracy'")
        """
        return Rows(measurements(self._recorded.run))

    @cached_property
    def ledger(self) -> Rows[Account]:
        """The privacy budget that each client has spent, as ε with its unit, adjacency and δ.

        It is empty without differential privacy, and for a bucket, because the ledgers are private to the clients.

        Example:
            print(run.ledger.frame())
        """
        return Rows(list_privacy_costs(self._recorded))

    @cached_property
    def receipts(self) -> Rows[Receipt]:
        """The parent's decision on every client's answer, by round; raises SettingsError after `run(simulate=True)`.

        Example:
            print(run.receipts.frame())
        """
        with wrap_user_errors():
            return Rows(self._read_receipts())

    def weights(self, round: int | None = None) -> dict[str, NDArray[Any]]:  # noqa: A002 - the standard term
        """Return a global model's arrays by name. Model 0 holds the initial weights.

        Args:
            round: the number of the model; None for the newest.

        Raises:
            NotFound: there is no such model.
            SettingsError: the run kept only its last model, as `run(simulate=True)` does.

        Example:
            initial, final = run.weights(0), run.weights()
        """
        with wrap_user_errors():
            return layout.load(self._read_model(round))

    def model(self, task: Source | None = None) -> Any:
        """Return the newest model: a `TableModel` or the task's own model, as `fedbucket.load` does.

        Args:
            task: as in `fedbucket.load`. It is not needed for a table model, a task's local run, or the result of
                `simulate`.

        Raises:
            FedbucketError: the task is unknown or fails, or its model does not match the weights.

        Example:
            predictions = run.model().predict(frame)
        """
        source: Source | Table | None = task or self._tasks
        if source is None:
            source = self._find_recorded_task()
        with wrap_user_errors():
            return load_model(self._read_model(None), self.place, source, self._load_table_model)

    def _load_table_model(self, task: Path) -> TableModel:
        return find_table_model(self.place, self._federation, task=task)

    def _read_model(self, round_: int | None) -> bytes:
        return model_file(self.place, self._federation, round_)

    def _find_recorded_task(self) -> Path | Table:
        """Return the path of the run's task or, for a table model in a bucket, its schema."""
        summary = self._recorded.fields
        if summary.settings.get("trainer"):  # this setting is either absent or "external"
            remedy = 'pass {"model": build_model}, or load weights() into your model'
            raise TaskError(f"{self.place} was trained by the sites' own code: {remedy}")
        table = summary.settings.get("table")
        has_custom_task = (summary.settings.get("study") or {}).get("task_sha256") is not None
        if table and not has_custom_task and "task" not in summary.model_fields_set:  # a bucket's summary has no `task`
            return validate(Table, table, self.place)
        if summary.task is None:  # the task was given as functions, or the run was read from a bucket
            raise TaskError(f"{self.place}: does not record its task: pass its file, or its functions, as `task`")
        path = run_path(self.place) / summary.task
        if has_changed(path, summary.task_sha256):
            warnings.warn(f"{path} has changed since {self.place} was run: model() may differ", stacklevel=3)
        return path

    def _read_receipts(self) -> Iterator[Receipt]:
        store, name = parent_bucket(self.place, self._federation)
        for round_ in self.rounds:
            for info in store.list(keys.receipts(name, round_.number)):
                yield Receipt.from_bytes(store.read(info.key), info.key)


def require_learning(run: Run) -> None:
    """Raise RunStopped if a run did not end as intended and none of its rounds averaged an update."""
    summary = parse_run_summary(run.summary)
    if summary.exit_status != AS_INTENDED and not any(round_.cohort for round_ in run.rounds):
        raise RunStopped(summary.warning or run.ending)


def warn_of_ending(run: Run) -> None:
    """Warn if a finished run did not end as intended; raises RunStopped if nothing was learned."""
    require_learning(run)
    summary = parse_run_summary(run.summary)
    if summary.exit_status != AS_INTENDED:
        warnings.warn(summary.warning or run.ending, stacklevel=3)
