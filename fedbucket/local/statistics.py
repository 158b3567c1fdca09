"""A statistics study on this machine, charged to the ledgers of the federation that it describes."""

import json
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from fedbucket.aggregator.next_model import read_summary
from fedbucket.learners.results.stored_notices import read_notices, store_notices
from fedbucket.learners.statistics.estimates import Counting, agreed, count_error, counting
from fedbucket.learners.statistics.published import read_statistics
from fedbucket.learners.sums.forecast import Forecast
from fedbucket.learners.sums.learner import State
from fedbucket.learners.sums.plans import forecast_study, sum_kind_of
from fedbucket.local.delivery import Queue
from fedbucket.local.federation import LocalFederation
from fedbucket.local.pool import Pool
from fedbucket.local.progress import Progress
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import RunStopped, SettingsError
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.public import newest_model, read_settings
from fedbucket.protocol.records import Finished
from fedbucket.protocol.settings import ClientSettings, FederationSettings, Table
from fedbucket.protocol.settings.tables.cohort import Baseline, describe_criteria
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.page import render
from fedbucket.reports.runs.export import write_data
from fedbucket.reports.runs.folder import FederationFolder, LocalSettings, RunFolder, read_folder
from fedbucket.reports.runs.journal import read_rounds
from fedbucket.reports.runs.lock import lock_run
from fedbucket.reports.runs.site_notices import list_site_notices
from fedbucket.studies.create.section import replaced
from fedbucket.tables.formats.normalising import match_name

BASELINE_CSV = "baseline.csv"


class Statistics(NamedTuple):
    """A finished statistics study.

    Attributes:
        content: what `fedbucket statistics --json` prints.
        folder: its run folder; None if it was read from a bucket.
    """

    content: dict[str, Any]
    recorded: Recorded
    page: Path
    folder: Path | None


class Counted(NamedTuple):
    """The result of a counting round.

    Attributes:
        state: the final model, with the noised counts of the rows of `clients` and of nobody else.
        clients: whose budget sufficed for the round, and who answered it.
    """

    state: State
    clients: tuple[str, ...]


def count(folder: FederationFolder, home: Path, settings: FederationSettings, show: TextIO | None) -> Counted:
    """Return the noised counts of the federation in `folder`; raises RunStopped if too few clients could take part.

    Args:
        home: the folder of the federation's run: what is counted here is charged to its scratch ledgers,
            unless a client names its own `state`.
        settings: of the round that counts.
    """
    clients = {name: _agreeing(own, folder.settings.name, settings) for name, own in folder.clients.items()}
    counted = FederationFolder(folder.path, settings, clients, LocalSettings(baselines=False))
    run = RunFolder(home / settings.name, home, tuple(own for own in clients.values() if own.state is not None))
    run.path.mkdir(parents=True, exist_ok=True)
    run.private.mkdir(exist_ok=True)
    run.private.chmod(0o700)
    with lock_run(RunFolder(home)), lock_run(run), Pool(counted, run, most=1) as pool:
        LocalFederation(counted, run, pool, Queue(None), Progress(show, settings.total_rounds)).run(None)
    return read_counts(run.parent, settings)


def read_counts(parent: Store, settings: FederationSettings) -> Counted:
    """Read a finished statistics study from a parent bucket; raises RunStopped if its last round was void."""
    last = newest_model(parent, settings.name) or 0
    summary = read_summary(parent, settings.name, last - 1)
    if summary is None or not summary.averaged:
        withdrawn = ", ".join(summary.withdrawn) if summary else ""
        if withdrawn:
            why = f"the budget of {withdrawn} cannot afford it"
        else:
            why = "too few clients answered"
        raise RunStopped(f"{settings.name}: nothing was counted: {why}")
    return Counted(layout.load(parent.read(str(keys.Model(settings.name, last)), limit=ANY_SIZE)), summary.averaged)


def _agreeing(own: ClientSettings, federation: str, settings: FederationSettings) -> ClientSettings:
    """Return a client that agrees to the round as it does to its federation: one person has written both."""
    change = {"federation": settings.name, "task": "statistics", "settings_sha256": settings.sha256}
    agreements = [each.model_copy(update=change) for each in own.agreement if each.federation == federation]
    return own.model_copy(update={"agreement": tuple(agreements)})


def describe(
    federation: Path,
    epsilon: float,
    out: Path | None,
    show: TextIO | None,
    baseline: Baseline | None = None,
    *,
    per_site: bool = False,
    only_counts: bool = False,
) -> Statistics:
    """Count the columns of a federation, write the page, and replace learned ranges and levels in its settings file.

    Args:
        out: the folder of the federation's run; runs/NAME if None.
        baseline, per_site, only_counts: as in `counting`.
    """
    folder = read_folder(federation)
    baseline = _match_groups(baseline, folder.settings)
    home = (out or Path("runs") / folder.settings.name).resolve()
    study = counting(folder.settings, epsilon, baseline, method=1)
    has_started = study.guarantee is not None and (home / study.settings.name).exists()  # then it keeps its method
    if per_site or only_counts or not has_started:
        plan = partial(counting, folder.settings, epsilon, baseline, per_site=per_site, only_counts=only_counts)
        study = plan(separates_missing=False)
        if not (home / study.settings.name).exists():
            study = plan()
    counted = count(folder, home, study.settings, show)
    table = study.table if only_counts else agreed(study, counted.state)
    scratch = [name for name, own in folder.clients.items() if own.state is None and study.guarantee]
    run = RunFolder(home / study.settings.name)
    result = _result(run.parent, study, table)
    result |= {"federation": f"{folder.settings.name}-counts", "scratch_ledgers": scratch}
    recorded = _record_local_run(run, study, result, folder.local)
    page = _write_result(recorded, home)
    if table != study.table:
        federation.write_text(replaced(federation.read_text(encoding="utf-8"), table), encoding="utf-8")
    return Statistics(result, recorded, page, run.path)


def forecast(federation: Path, epsilon: float, baseline: Baseline | None, per_site: bool) -> Forecast:
    """Return the margins that `describe` would give. No rows are read, and nothing is charged."""
    settings = read_folder(federation).settings
    return forecast_study(counting(settings, epsilon, _match_groups(baseline, settings), per_site=per_site).settings)


def _match_groups(baseline: Baseline | None, settings: FederationSettings) -> Baseline | None:
    if baseline is None or not baseline.by or settings.table is None:
        return baseline
    return baseline.model_copy(update={"by": match_name(baseline.by, settings.table.columns)})


def describe_published(parent: Store, federation: str, out: Path) -> Statistics:
    """Return the result of a finished statistics study in a parent bucket, and write its page into `out`."""
    settings = read_settings(parent, federation)
    if settings.table is None or settings.table.model not in ("statistics", "counts"):
        raise SettingsError(federation, ["expected a study that `fedbucket start --statistics` proposed"])
    finished = find(parent, str(keys.Finished(federation)), Finished)
    if finished is None or finished.round < settings.total_rounds:
        state = "ended before it counted" if finished else "has not finished"
        raise RunStopped(f"{federation} {state}: see `fedbucket status`")
    read_counts(parent, settings)
    study = Counting(settings, settings.table, settings.guarantee, count_error(settings))
    result = _result(parent, study, settings.table) | {"scratch_ledgers": []}
    recorded = Recorded(*read_bucket(parent, federation), {})
    return Statistics(result, recorded, _write_result(recorded, out), None)


def _record_local_run(run: RunFolder, study: Counting, content: dict[str, Any], local: LocalSettings) -> Recorded:
    """Write the study's summary.json, with the federation's labels and order of columns, and return it."""
    summary, _ = read_bucket(run.parent, study.settings.name)
    if "statistics" in summary:
        summary["statistics"] = content
    summary["privacy"]["ledgers"] = "scratch" if content["scratch_ledgers"] else "named"
    table = summary["settings"]["table"]
    table |= study.table.model_dump(mode="json", include={"noun"})
    for name, column in study.table.columns.items():
        table["columns"][name] |= column.model_dump(mode="json", include={"label"})
    summary |= {"name": content["federation"], "source": None}
    notices = list(list_site_notices(study.settings, local.rows_without_site, local.sites_per_person))
    if notices:
        summary |= store_notices([*notices, *read_notices(summary)])
    run.summary.write_text(json.dumps(summary, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    return Recorded(summary, read_rounds(run.rounds), {})


def _write_result(recorded: Recorded, out: Path) -> Path:
    """Write the page and the CSV files into the folder `out`, and return the page's path."""
    out.mkdir(parents=True, exist_ok=True)
    write_data(recorded.result.data, out)
    page = out / "statistics.html"
    page.write_text(render(recorded.summary, recorded.rounds), encoding="utf-8")
    return page


def _result(parent: Store, study: Counting, table: Table) -> dict[str, Any]:
    """Return the result. It holds no range or level that came from data without noise."""
    found = _read_found(parent, study)
    guarantee = study.guarantee
    shown = table.model_copy(update={"learned": ()})
    hidden = {name: {"range", "levels", "missing"} if name in table.learned else None for name in table.columns}
    return found | {
        "epsilon": guarantee.epsilon if guarantee else None,
        "privacy": guarantee.in_words if guarantee else None,
        "epsilon_if_masks_fail": epsilon_if_masks_fail(study.settings),
        "statement": str(privacy_statement(study.settings.model_copy(update={"table": shown}))),
        "error": study.error,
        "replaced": [name for name in study.table.learned if name not in table.learned],
        "learned": list(table.learned) if guarantee and found["columns"] else [],
        "columns": {
            name: column | table.columns[name].model_dump(mode="json", exclude=hidden[name])
            for name, column in found["columns"].items()
        },
    }


def _read_found(parent: Store, study: Counting) -> dict[str, Any]:
    kind = sum_kind_of(study.settings)
    last = study.settings.total_rounds
    if kind.table.model == "counts":
        clients = read_counts(parent, study.settings).clients
        criteria = describe_criteria(study.table.include)
        absent = [client for client in study.settings.roster if client not in clients]
        own = {"federation": study.settings.name, "clients": list(clients), "not_counted": absent, "columns": {}}
        return kind.read_results(parent, last) | own | {"inclusion_criteria": criteria or None}
    found = read_statistics(parent, kind, last, study.table)
    assert found is not None, "`read_counts` has found the counts"
    return found
