"""`fedbucket.run`, `connect`, `open` and `load`.

Each imports what it needs when it is called, so that it can name a missing extra.
"""

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedbucket.api.connect.connection import Connection
    from fedbucket.api.loading import Source
    from fedbucket.api.run import Run


def run(
    federation: str | Path,
    tasks: Mapping[str, Callable[..., Any]] | None = None,
    *,
    out: str | Path | None = None,
    changes: Mapping[str, Any] | None = None,
    init: str | Path | None = None,
    baselines: bool = True,
    simulate: bool = False,
    quiet: bool = False,
) -> "Run":
    """Run a federation with all its clients on this machine, or resume an interrupted run.

    It does what `fedbucket run` does, and prints its progress on standard error.

    Args:
        federation: a federation.toml, or its folder.
        tasks: functions to use instead of the clients' task files, such as `{"model": Net, "data": read}`. They have
            the same names as in a task file. They run in this process, one client at a time, so they may be defined
            in a notebook. Task files run in parallel processes.
        out: the run's folder; runs/NAME if None.
        changes: settings to override, by path, such as `{"train.learning_rate": 0.1}`.
        init: a safetensors file to start from, instead of the task's initial weights.
        baselines: also train local-only and pooled models, for comparison.
        simulate: keep the buckets in memory, and write only the results.
        quiet: print only warnings.

    Returns:
        The run. A warning is issued if the run ended abnormally, or if a client's updates were never averaged.

    Raises:
        FedbucketError: the run could not be completed, or nothing was learned. The message says what to do.

    Example:
        run = fedbucket.run("study", changes={"privacy.epsilon": 2.0})
        print(run.summary["metrics"]["federated"])
    """
    from fedbucket.api.run import Run, warn_of_ending
    from fedbucket.extras import require_extra, wrap_user_errors
    from fedbucket.learners.kinds import kind_of
    from fedbucket.protocol.errors import SettingsError
    from fedbucket.reports.runs.folder import read_folder
    from fedbucket.reports.runs.started_run import find_started_run

    path = Path(federation)
    if not path.exists():
        raise SettingsError(str(path), [f"is not in {Path.cwd()}: `fedbucket new NAME` writes a study's folder"])
    if path.is_dir():
        path = path / "federation.toml"
    with wrap_user_errors():
        run_path = Path(out) if out else None
        study = read_folder(path, changes, find_started_run(path, run_path, changes))
        kind = study.kind if tasks is None else kind_of(study.settings, tasks)
        require_extra(kind.run_extra)
        from fedbucket.local.run import run_federation

        folder, _ = run_federation(
            path,
            run_path,
            Path(init) if init else None,
            show=None if quiet else sys.stderr,
            baselines=baselines,
            simulate=simulate,
            changes=changes,
            tasks=tasks,
        )
    finished_run = Run(str(folder.path), tasks=tasks)
    warn_of_ending(finished_run)
    return finished_run


def connect(
    client: str | Path = "client.toml",
    study: str | None = None,
    *,
    quiet: bool = False,
    max_epsilon: float | None = None,
) -> "Connection":
    """Take part in a study with `trainer = "external"` from your own training loop.

    Use the connection in a `with` block. Under secure aggregation, the end of the block waits until the site has helped
    to unmask the sum that includes its last update. Warnings go to the logger `fedbucket`.

    Args:
        client: the organisation's client.toml.
        study: the study's name. By default, it is the site's only unfinished study, or else the one that ended last.
        quiet: print only warnings, and no progress, on standard error.
        max_epsilon: refuse a study with a larger ε, or without differential privacy, even if the site has approved it.
            The limit applies at the study's δ, and at the δ of the site's budget.

    Raises:
        FedbucketError: the settings are invalid, the client has agreed to no such study, or it exceeds `max_epsilon`.

    Example:
        with fedbucket.connect("client.toml") as client:
            for round in client.rounds():
                round.train(model, dataset, loss)
            client.final_model().load_into(model)
    """
    from fedbucket.api.connect.connection import Connection
    from fedbucket.api.connect.progress import RoundLines
    from fedbucket.extras import wrap_user_errors

    def show_progress(line: str) -> None:
        if not quiet:
            print(f"{line}\n", end="", file=sys.stderr)  # one write, because several sites may share a terminal

    with wrap_user_errors():
        return Connection(Path(client), study, show_progress, RoundLines, max_epsilon=max_epsilon)


def open(run: str | Path, federation: str | None = None) -> "Run":  # noqa: A001 - always called as fedbucket.open
    """Open the records of a finished or unfinished run.

    If a bucket is opened with only a site's permissions, the run's `rounds` is empty.

    Args:
        run: its folder, its name under runs/, a client.toml, or the URL of a parent bucket (gs://, az://, s3://,
            file://).
        federation: the federation's name, if the bucket holds several.

    Raises:
        FedbucketError: there is no such run or federation.

    Example:
        model = fedbucket.open("gs://consortium", "readmission").model()
    """
    from fedbucket.api.run import Run

    return Run(str(run), federation)


def load(path: str | Path, task: "Source | None" = None, *, settings: str | Path | None = None) -> Any:
    """Return the model in a model file.

    Args:
        path: a model file, such as runs/demo/model.safetensors.
        task: the task's Python file, or its functions, such as `{"model": Net}`. For the built-in task "table", pass
            the run's summary.json or the study's federation.json.
        settings: one of those files, for a custom task on a table. By default, it is looked for beside the model, and
            then beside the task.

    Returns:
        Without `task`, or for a model that is fitted from sums, a `TableModel`, which predicts from data frames.
        The same with `settings`, or for a PyTorch task that builds its model from `TABLE`. Its `module` is the network.
        For any other PyTorch task, its module in evaluation mode.
        For a NumPy task, the result of its `load_model`, or else the arrays by name.

    Raises:
        TaskError: the model needs a `task`, the task fails, or the task's model has other tensors than the file.
        InvalidTensorFile: the file is damaged.

    Example:
        model = fedbucket.load("runs/study/model.safetensors")
        model.predict(pandas.read_csv("new-patients.csv"))
    """
    from functools import partial

    from fedbucket.api.loading import load_model
    from fedbucket.extras import wrap_user_errors
    from fedbucket.reports.runs.table_models import read_file_model

    with wrap_user_errors():
        load_table_model = partial(read_file_model, Path(path), Path(settings) if settings else None)
        if task is None:
            return load_table_model()
        if settings is not None and isinstance(task, str | Path):
            return load_table_model(Path(task))
        return load_model(Path(path).read_bytes(), str(path), task, load_table_model)
