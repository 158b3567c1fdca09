"""`fedbucket client evaluate`."""

import json
import sys
from pathlib import Path

import click

from fedbucket.files import private_scratch
from fedbucket.learners.results.comparison import BEST_ALONE, Result, metric_order
from fedbucket.learners.results.scores import ClientEvaluation, gains
from fedbucket.protocol.errors import NotFound, SettingsError
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.privacy.statement import NOT_NOISED
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import ClientSettings, read_client
from fedbucket.protocol.stores import Store, open_store
from fedbucket.protocol.visible import visible
from fedbucket.reports.runs.client_buckets import find_federation, list_own_studies, open_federation
from fedbucket.reports.runs.watch import status_of
from fedbucket.studies.evaluate.client_evaluation import can_evaluate, evaluate_global_model
from fedbucket.studies.evaluate.own_study import open_study
from fedbucket.tables.formats.progress import show_reading
from fedbucket.ui.cli.naming import study_option
from fedbucket.ui.cli.output.results import results_table
from fedbucket.ui.cli.terminal import FILE, plain_errors
from fedbucket.wording import label, metric


@click.command(name="evaluate")
@click.argument("client", type=FILE)
@study_option(help="A federation or study  [default: all agreed, and all finished studies]")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(client: Path, federation: str | None, as_json: bool) -> None:
    """Evaluate the global model on your held-out rows.

    CLIENT is a member's client.toml, or one with `parent` in every agreement. The newest global model is compared with
    local-only models, trained now, and with a constant prediction. A regression or survival model is scored on the
    rows that it was fitted on. Nothing is sent. The results have no noise, so keep them private.
    """
    with plain_errors(), show_reading(sys.stderr):
        settings = read_client(client)
        if federation:
            names = [find_federation(settings, federation, str(client))]
        else:
            names = _list_evaluable(settings, client)
        for name in names:
            if consortium_of(name):
                found = _evaluate_study(client, name)
            else:
                found = evaluate(settings, client.resolve().parent, name)
            notices = [notice.to_json() for notice in found.notices]
            click.echo(
                json.dumps(found.model_dump(mode="json") | {"privacy": NOT_NOISED, "notices": notices}, indent=2)
                if as_json
                else in_words(found)
            )


def _list_evaluable(settings: ClientSettings, path: Path) -> list[str]:
    """Return every agreed federation, and every study that has finished with a model; raises NotFound for none."""
    names = [agreement.federation for agreement in settings.agreement]
    for name in list_own_studies(settings):
        store = open_federation(settings, name, str(path))
        outcome = status_of(store, name, None).outcome
        if outcome and outcome.learned and outcome.fitted and can_evaluate(read_settings(store, name)):
            names.append(name)
    if settings.consortium and not names:
        raise NotFound(f"no study of {settings.id} has finished with a model: `fedbucket studies` lists them")
    return names


def _evaluate_study(path: Path, study: str) -> ClientEvaluation:
    return _evaluate_in(*open_study(path, study), path.resolve().parent, study)


def evaluate(settings: ClientSettings, folder: Path, federation: str) -> ClientEvaluation:
    """Return what `federation` is worth to the client; raises SettingsError, or what the evaluation raises.

    Args:
        folder: what paths in the settings are relative to.
    """
    agreement = settings.agreement_on(federation)
    if agreement is None or agreement.parent is None:
        raise SettingsError(
            settings.id, [f"agreement on {federation}: expected one with `parent`, the parent's bucket"]
        )
    return _evaluate_in(open_store(agreement.parent, settings.identity), settings, folder, federation)


def _evaluate_in(parent: Store, settings: ClientSettings, folder: Path, federation: str) -> ClientEvaluation:
    with private_scratch(settings.scratch) as data:
        return evaluate_global_model(settings, federation, parent, folder, data)


def in_words(found: ClientEvaluation) -> str:
    """Return it as a table."""
    if found.alone is None:
        return _describe_fit(found)
    baselines = {"alone": found.alone, "alone_boosting": found.alone_boosting, BEST_ALONE: found.best_alone}
    others = {model: scores for model, scores in (baselines | {"constant": found.constant}).items() if scores}
    gained = {model: gains(found.federated, scores) for model, scores in others.items()}
    results = {
        name: Result(
            name,
            {
                model: s.metrics[name]
                for model, s in {"federated": found.federated, **others}.items()
                if name in s.metrics
            },
            {model: by_name[name] for model, by_name in gained.items() if name in by_name},
        )
        for name in metric_order(found.federated.metrics)
    }
    constant = found.constant.answer if found.constant else "constant"
    title = f"on {found.federated.rows} held-out rows"
    table = results_table(title, constant, results)
    table = [*table, *(visible(notice.line) for notice in found.notices)]
    return "\n".join([f"{found.federation}, model {found.round}:", *table, f"privacy: {NOT_NOISED}"])


def _describe_fit(found: ClientEvaluation) -> str:
    metrics = found.federated.metrics
    return "\n".join(
        [
            f"{found.federation}, model {found.round}, on your {found.federated.rows} rows:",
            *(f"  {label(name)}  {metric(name, metrics[name])}" for name in metric_order(metrics)),
            "The model holds out no rows and was fitted on these too, so the figures are optimistic.",
            f"privacy: {NOT_NOISED}",
        ]
    )
