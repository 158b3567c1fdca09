"""`fedbucket client personalize`."""

import json
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import click

from fedbucket.client import consent
from fedbucket.client.holdout_key import derive_holdout_key
from fedbucket.client.started_reading import with_exact_reading, with_reading_version, with_started_reading
from fedbucket.files import private_scratch
from fedbucket.learners.results.comparison import BEST_ALONE
from fedbucket.learners.results.personalization import judge_personalization, tabulate_personalization
from fedbucket.learners.results.scores import gains
from fedbucket.local.emulators.run_folder import EmulatedRun
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.model_file import NOT_COVERED
from fedbucket.protocol.readings import read_model_reading
from fedbucket.protocol.settings import ClientSettings, FederationSettings, read_client
from fedbucket.protocol.visible import escape_invisible
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.ending import warn_of_unfinished_model
from fedbucket.reports.runs.client_buckets import find_federation
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import parent_bucket, read_recorded_run, run_path
from fedbucket.studies.evaluate.own_study import open_agreed_study
from fedbucket.studies.evaluate.personalization import (
    Personalization,
    check_output_path,
    locate_model,
    personalize,
    read_newest_model,
    require_usable,
)
from fedbucket.tables.formats.progress import show_reading
from fedbucket.ui.cli.brief import echo_notice, wrap
from fedbucket.ui.cli.naming import study_option
from fedbucket.ui.cli.output.results import table
from fedbucket.ui.cli.terminal import FILE, plain_errors


class _ModelToAdapt(NamedTuple):
    """A global model, with the client's and the study's settings.

    Attributes:
        holdout_key: the key that selected the client's held-out rows in a local run. None uses the client's own key.
    """

    client: ClientSettings
    settings: FederationSettings
    model: bytes
    holdout_key: bytes | None = None


@click.command(name="personalize")
@click.argument("client", type=FILE)
@study_option(help="A study, if CLIENT has several.")
@click.option(
    "--run", metavar="RUN", help="A local run's folder  [default: runs/NAME, for an agreement without `parent`]"
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The model file  [default: models/NAME/personalized-ID.safetensors beside CLIENT]",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(client: Path, federation: str | None, run: str | None, out: Path | None, as_json: bool) -> None:
    """Adapt the global model to your own rows.

    CLIENT is a client.toml. The newest global model is adapted to your training rows, and cross-validation decides how
    strongly. Both models are then evaluated on your held-out rows. An additive model is stacked with your own additive
    model and boosted trees. Nothing is sent, and no privacy budget is spent.

    The result is not covered by differential privacy: protect it like the data.
    """
    with plain_errors(after="no model was written"), show_reading(sys.stderr), ExitStack() as stack:
        client_settings, settings, model, holdout_key = _open_model(client, federation, run)
        cache = stack.enter_context(private_scratch(client_settings.scratch))
        folder = client.resolve().parent
        out = out or locate_model(folder, settings.name, client_settings.id)
        check_output_path(out, remedy="name another file with --out")  # an earlier personalised model may be replaced
        for notice in warn_of_unfinished_model(layout.layout_of(model).metadata, settings):
            echo_notice(notice)
        personalized = personalize(client_settings, settings, model, folder, cache, holdout_key)
        personalized.save(out)
    if as_json:
        click.echo(json.dumps(_to_json(settings.name, personalized, out), indent=2))
    else:
        click.echo(_describe(settings.name, personalized, out))


def _open_model(path: Path, federation: str | None, run: str | None) -> _ModelToAdapt:
    client = read_client(path)
    if run is not None:
        return _open_run(client, run, federation)
    name = find_federation(client, federation, str(path))
    if not keys.consortium_of(name) and consent.require_agreement(client, name).parent is None:
        return _open_run(client, run=name, federation=name)  # without a parent bucket, look in runs/NAME
    store, client = open_agreed_study(path, name)
    settings, model = read_newest_model(client, store, name)
    return _ModelToAdapt(client, settings, model)


def _open_run(client: ClientSettings, run: str, federation: str | None) -> _ModelToAdapt:
    """Return a local run's newest model, with the key by which that run held out the client's rows."""
    folder = RunFolder(run_path(run))
    if (folder.path / "buckets").is_dir():
        store, name = parent_bucket(str(folder.path), federation)
        settings, model = read_newest_model(client, store, name)
        holdout_key = _find_holdout_key(folder, client, settings)
        client = with_started_reading(_with_model_reading(client, settings, model), settings, folder.state(client.id))
        return _ModelToAdapt(client, settings, model, holdout_key)

    summary = read_recorded_run(str(folder.path)).fields  # a simulated run has only its results
    settings = summary.parse_settings(str(folder.summary))
    if federation not in (None, settings.name):
        raise SettingsError(run, [f"expected a run of {federation}, got one of {settings.name}"])
    # `never_averaged` lists the sites without any update in the model. If that is all of them, the model is untrained.
    has_averaged_updates = set(summary.never_averaged) != set(settings.roster)
    require_usable(client, settings, has_averaged_updates)
    model = folder.model.read_bytes()
    client = _with_model_reading(client, settings, model)
    return _ModelToAdapt(client, settings, model, folder.trial_holdout_key(client.id, settings))


def _with_model_reading(client: ClientSettings, settings: FederationSettings, model: bytes) -> ClientSettings:
    """Return the client's settings with the reading of a local run's model, for a run without its own marks."""
    if settings.table is None:
        return client
    version = read_model_reading(layout.layout_of(model).metadata, settings.name)
    return with_reading_version(with_exact_reading(client, settings), version)


def _find_holdout_key(folder: RunFolder, client: ClientSettings, settings: FederationSettings) -> bytes | None:
    """Return the key by which a run with buckets held out the client's rows; None for the client's own key.

    The key depends on which privacy ledger the run has charged. A trial run spends no real budget: it charges a
    scratch ledger in the run's own folder.
    """
    has_scratch_ledger = any(folder.state(client.id).list(keys.LEDGERS))
    if not has_scratch_ledger:  # the run has charged the real ledgers, or none
        return None
    if _is_emulated(folder):  # emulated sites derive the key from their scratch ledgers
        return derive_holdout_key(settings, client, folder.state(client.id))
    return folder.trial_holdout_key(client.id, settings)


def _is_emulated(folder: RunFolder) -> bool:
    """Return whether a run used cloud emulators. If it has no summary yet, its folder shows that."""
    if folder.summary.exists():
        return bool(read_recorded_run(str(folder.path)).fields.emulated)
    # Up to fedbucket 0.13, a run that was moved to earlier-N lost its mark, but kept its unpacked functions.
    return EmulatedRun(folder.path).is_emulated or (folder.path / "functions").is_dir()


def _to_json(federation: str, personalized: Personalization, out: Path) -> dict[str, Any]:
    """Return the output of --json."""
    scores = personalized.scores
    gains_over_global = {}
    if scores:  # empty if the site has no held-out rows
        gains_over_global = gains(scores["personalized"], scores["federated"])
    gains_over_local = {}
    if BEST_ALONE in scores:  # the site's better local-only model, which only a table study has
        gains_over_local = gains(scores["personalized"], scores[BEST_ALONE])
    return {
        "federation": federation,
        "file": str(out),
        "privacy": NOT_COVERED,
        "strength": personalized.model.strength,  # in words, how strongly the model was adapted
        "training_rows": personalized.model.rows,
        # After its evaluation, the model may be fitted again, with the held-out rows included.
        "refitted_rows": personalized.refitted.rows if personalized.refitted else None,
        "sampled_share": personalized.sampled_share,
        "notices": [notice.to_json() for notice in personalized.notices],
        "held_out_rows": scores["federated"].rows if scores else 0,
        "metrics": {model: model_scores.metrics for model, model_scores in scores.items()},
        "gains": {name: gain.model_dump() for name, gain in gains_over_global.items()},
        "gains_over_best_alone": {name: gain.model_dump() for name, gain in gains_over_local.items()},
    }


def _describe(federation: str, personalized: Personalization, out: Path) -> str:
    """Return the output for a terminal: the comparison on held-out rows, the notices, and the model's path."""
    model = personalized.model
    lines = wrap(f"{federation}, personalised on {model.rows:,} training rows: {model.strength}")
    if personalized.scores:
        for verdict in judge_personalization(personalized.scores):
            lines += wrap(verdict)
        comparison = tabulate_personalization(personalized.scores)
        _label_heading, *value_headings = comparison.head
        head = (comparison.caption, *value_headings)
        rows = [(row.label, *row.cells) for row in comparison.rows]
        lines += table([head, *rows])
        lines.append("")
    else:
        lines.append("not evaluated: the site has no held-out rows")

    if personalized.refitted:
        lines += wrap(personalized.refit_note)
    for notice in personalized.notices:
        lines += wrap(notice.line)
    lines += [f"privacy: {NOT_COVERED}", f"model: {out}"]
    return escape_invisible("\n".join(lines))
