"""Writes the results of a finished run: summary.json, model.safetensors and report.html."""

import json
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

from fedbucket._version import __version__
from fedbucket.aggregator.inspection import outcome
from fedbucket.client import consent
from fedbucket.client.device import unshown
from fedbucket.client.ledger.holdout_rules import find_true_bound
from fedbucket.client.ledger.ledger import Ledger, events_of
from fedbucket.client.ledger.open_metrics import describe_open_metrics, list_open_metrics
from fedbucket.client.ledger.without_dp import describe_without_dp, list_without_dp
from fedbucket.client.privacy.accounting import epsilon, epsilon_without_masks
from fedbucket.client.privacy.noise_level import describe_noise
from fedbucket.learners.built_in import BUILT_IN, task_file
from fedbucket.learners.results.stored_notices import read_notices, store_notices
from fedbucket.local.comparison import NOTHING, Comparison, compare, in_summary
from fedbucket.local.exact_curves import measure_curves
from fedbucket.local.executor import Executor
from fedbucket.local.progress import Progress
from fedbucket.local.row_counts import count_local_rows
from fedbucket.local.tuning import is_near_constant, measure_gradients
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.notices import Notice, without_repeats
from fedbucket.protocol.records import Best, Finished
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.protocol.task_files import is_task, read_task_files
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.lines import day, privacy_of
from fedbucket.reports.render import page
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.reports.runs.journal import is_measurable, read_rounds
from fedbucket.reports.runs.site_notices import list_site_notices

log = logging.getLogger(__name__)

Announce = Callable[[RunFolder, dict[str, Any]], None]
"""Called with a finished run and its summary, before the report is rendered."""

_BASELINES = 60  # seconds that the baselines may take, or as long as the run if that is longer


def write_results(
    federation: FederationFolder,
    run: RunFolder,
    pool: Executor,
    progress: Progress,
    more: Mapping[str, Any] | None = None,
    announce: Announce | None = None,
    report: bool = True,
) -> dict[str, Any]:
    """Write a finished run's files, and return the content of summary.json.

    Args:
        more: further fields of summary.json.
        report: whether to write report.html.

    Raises:
        RunStopped: a baseline could not be trained.
    """
    settings = federation.settings
    finished = _read_finished(run, settings)
    lines = read_rounds(run.rounds)
    took = _measure_seconds(lines)
    ending = replace(outcome(run.parent, settings, finished.round, finished.reason), measurable=is_measurable(lines))
    run.model.write_bytes(run.parent.read(finished.model, limit=ANY_SIZE))
    compared = NOTHING  # an untrained model is not scored
    if ending.learned:
        has_baselines = federation.local.baselines and federation.kind.holds_out_rows
        seconds = max(_BASELINES, took) * pool.size if has_baselines else None
        compared = compare(run, pool, settings.roster, finished.round, seconds, progress)
    summary = ending.in_json | _build_summary(federation, run, finished, compared, took)
    summary |= federation.kind.read_results(run.parent, finished.round) | dict(more or {})
    if summary.get("by_client") or settings.guarantee is None:  # exact figures are in the summary anyway
        summary |= count_local_rows(federation, run, finished.round)
    if summary.get("by_client") and summary.get("evaluation"):
        held_out = sum(scores.rows for client, scores in compared.federated.items() if client)
        summary["exact_rows"] = pool.call("count_training_rows") + held_out
    if ending.learned and not settings.uses_sums:
        summary |= measure_gradients(pool, settings, finished.round) | {"near_constant": is_near_constant(summary)}
    site_notices = list_site_notices(settings, federation.local.rows_without_site, federation.local.sites_per_person)
    own_notices = (*federation.notices, *site_notices, *_check_tasks(federation, pool))
    if compared.alone and settings.uses_sums:
        own_notices += tuple(pool.call("sample_notices"))
    if own_notices:
        summary |= store_notices([*own_notices, *read_notices(summary)])
    if ending.learned and "evaluation" in summary:
        summary |= store_notices([*read_notices(summary), *pool.call("calibration_notices", finished.round)])
    summary |= save_best_model(run, settings.name)
    if summary.get("evaluation", {}).get("withheld") and (curves := measure_curves(federation, run)):
        summary["exact_curves"] = curves.model_dump(mode="json")
    run.summary.write_text(json.dumps(summary, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    if announce is not None:
        announce(run, summary)
    if not report:
        return summary
    try:
        write_report(run)
    except Exception as error:  # noqa: BLE001 - a fault in a chart must not cost a finished run its results
        run.report.unlink(missing_ok=True)
        log.warning("warning: %s was not written (%r). The results are in %s", run.report, error, run.summary)
    return summary


def save_best_model(run: RunFolder, federation: str) -> dict[str, Any]:
    """Write best.safetensors if early stopping has named a best model, and return its field of summary.json."""
    best = find(run.parent, str(keys.Best(federation)), Best)
    if best is None:
        return {}
    run.best_model.write_bytes(run.parent.read(best.model, limit=ANY_SIZE))
    return {"best": best.model_dump(include={"round", "metric", "value"}) | {"file": run.best_model.name}}


def write_report(run: RunFolder) -> None:
    """Render report.html from summary.json and rounds.jsonl."""
    summary = json.loads(run.summary.read_text(encoding="utf-8"))
    run.report.write_text(page.render(summary, read_rounds(run.rounds)), encoding="utf-8")


def _check_tasks(federation: FederationFolder, pool: Executor) -> tuple[Notice, ...]:
    """Return the notices of custom tasks that void an example's ε or spoil the model, from their largest clients."""
    settings = federation.settings
    if settings.uses_sums or settings.guarantee is None or settings.is_external:
        return ()
    by_size = sorted(settings.roster, key=lambda client: settings.declared(client).examples)
    by_task = {consent.agreed(federation.clients[client], settings.name).task: client for client in by_size}
    clients = [client for task, client in by_task.items() if task not in BUILT_IN]
    found = [pool.call("row_dependence", client) for client in clients if settings.guarantee.unit == "example"]
    found += [notice for client in clients for notice in pool.call("model_notices", client)]
    return without_repeats(filter(None, found))


def _read_finished(run: RunFolder, settings: FederationSettings) -> Finished:
    key = str(keys.Finished(settings.name))
    return Finished.from_bytes(run.parent.read(key), key)


def _build_summary(
    federation: FederationFolder, run: RunFolder, finished: Finished, compared: Comparison, seconds: float
) -> dict[str, Any]:
    settings = federation.settings
    scores = in_summary(compared, settings.roster)
    accuracy, pooled = ((scores["metrics"][of] or {}).get("accuracy") for of in ("federated", "pooled"))
    alone = {
        client: metrics["accuracy"] for client, metrics in scores["metrics"]["alone"].items() if "accuracy" in metrics
    }
    mean_alone = fmean(alone.values()) if alone else None
    return {
        "name": settings.name,
        "version": __version__,
        "date": day(run.parent.stat(str(keys.Finished(settings.name))).created),
        "rounds": finished.round,
        "planned_rounds": settings.total_rounds,
        "clients": settings.roster,
        "federated_accuracy": accuracy,
        "alone_accuracy": mean_alone,
        "alone": alone,
        "pooled_accuracy": pooled,
        "ratio": accuracy / mean_alone if accuracy is not None and mean_alone else None,
        **scores,
        "privacy": privacy_of(settings) | read_ledgers(federation, run),
        "metrics_shared": settings.metrics.share,
        "declared_examples": {entry.id: entry.examples for entry in settings.client},
        "seconds": seconds,
        "settings_sha256": settings.sha256,
        "model_sha256": finished.sha256,
        "finished": {"reason": finished.reason, "round": finished.round},
        "data_split": federation.local.split,
        "seed": settings.train.seed,
        **_locate_task(federation, run),
        "settings": settings.model_dump(mode="json"),
    }


def _locate_task(federation: FederationFolder, run: RunFolder) -> dict[str, str | None]:
    """Return where the task is, from the run's folder, and its digest. `fedbucket.load` takes it.

    For a built-in task it is summary.json, because federation.toml may change and lacks what `--set` changed. A task
    that was given as functions may have no file.
    """
    agreement = consent.agreed(federation.clients[federation.settings.roster[0]], federation.settings.name)
    path = task_file(federation.client_folder, agreement.task)
    if agreement.task in BUILT_IN:
        where = run.summary.name
    else:
        where = os.path.relpath(path, run.path)
    digest = read_task_files(path).sha256 if is_task(path) else None
    return {"task": f"{where}/" if path.is_dir() else where, "task_sha256": digest}


def _measure_seconds(rounds: Sequence[Mapping[str, Any]]) -> float:
    """Return the time from the first step to the end of the last. Rounds overlap, so their times do not add up."""
    spans = [span for line in rounds for span in line["spans"]]
    if spans:
        return round(max(span[3] for span in spans) - min(span[2] for span in spans), 1)
    return 0.0


def read_ledgers(federation: FederationFolder, run: RunFolder) -> dict[str, Any]:
    """Return what each client has spent, from its private ledger, which only a local run can read."""
    if federation.settings.guarantee is None:
        return {}
    ledgers = {}
    for client in federation.settings.roster:
        own = federation.clients[client]
        if own.budget is not None:
            state = run.state(client)
            chain = Ledger(state, own.dataset).chain()
            events = events_of(chain.charges.values())
            true_bound = find_true_bound(state, chain, own.budget.delta)
            caveats = (
                true_bound,
                describe_without_dp(list_without_dp(state, own.dataset)),
                describe_open_metrics(list_open_metrics(state, chain)),
            )
            ledgers[client] = {
                "epsilon_spent": epsilon(events, own.budget.delta),
                "epsilon_spent_if_masks_fail": epsilon_without_masks(events, own.budget.delta),
                "epsilon_budget": own.budget.epsilon,
                "delta": own.budget.delta,
                "caveats": [str(caveat) for caveat in caveats if caveat],
            }
    dimension = layout.count_floating(layout.load(run.model.read_bytes()))
    devices = {client: unshown(federation.clients[client].device) for client in federation.settings.roster}
    return {
        "by_client": ledgers,
        "ledgers": "named" if run.named_state else "scratch",
        "noise": describe_noise(federation.settings, dimension),
        "unshown_devices": {client: device for client, device in devices.items() if device},
    }
