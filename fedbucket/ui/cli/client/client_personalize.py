"""`fedbucket client personalize`."""

import json
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import click

from fedbucket.client import consent
from fedbucket.files import private_scratch
from fedbucket.learners.personalization import NOT_COVERED
from fedbucket.learners.results.comparison import BEST_ALONE
from fedbucket.learners.results.personalization import judge_personalization, tabulate_personalization
from fedbucket.learners.results.scores import gains
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.public import FINAL
from fedbucket.protocol.settings import ClientSettings, FederationSettings, read_client, validate
from fedbucket.protocol.visible import visible
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.client_buckets import find_federation
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import parent_bucket, recorded, run_path
from fedbucket.studies.evaluate.own_study import open_agreed_study
from fedbucket.studies.evaluate.personalization import (
    Personalization,
    locate_model,
    personalize,
    read_newest_model,
    refuse_overwriting,
    require_usable,
)
from fedbucket.tables.formats.progress import show_reading
from fedbucket.ui.cli.brief import wrap
from fedbucket.ui.cli.naming import study_option
from fedbucket.ui.cli.output.results import table
from fedbucket.ui.cli.terminal import FILE, plain_errors


class _Federation(NamedTuple):
    client: ClientSettings
    settings: FederationSettings
    model: bytes
    holdout_key: bytes | None = None


@click.command(name="personalize")
@click.argument("client", type=FILE)
@study_option(help="A federation or study, if CLIENT has several.")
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

    CLIENT is a client.toml. The newest global model is adapted to its training rows, as far as cross-validation on them
    supports, and both models are evaluated on its held-out rows. An additive model is stacked with your own additive
    model and boosted trees. Nothing is sent, and no privacy budget is spent.

    The result is not covered by differential privacy: protect it like the data.
    """
    with plain_errors(after="no model was written"), show_reading(sys.stderr), ExitStack() as stack:
        own, settings, model, holdout_key = _open(client, federation, run)
        cache = stack.enter_context(private_scratch(own.scratch))
        folder = client.resolve().parent
        out = out or locate_model(folder, settings.name, own.id)
        refuse_overwriting(out, "name another file with --out")
        if FINAL not in layout.layout_of(model).metadata:
            click.echo(f"warning: this is not the final model of {settings.name}", err=True)
        result = personalize(own, settings, model, folder, cache, holdout_key)
        result.save(out)
    click.echo(
        json.dumps(_to_json(settings.name, result, out), indent=2) if as_json else _describe(settings.name, result, out)
    )


def _open(path: Path, federation: str | None, run: str | None) -> _Federation:
    client = read_client(path)
    if run is not None:
        return _open_run(client, run, federation)
    name = find_federation(client, federation, str(path))
    if not keys.consortium_of(name) and consent.agreed(client, name).parent is None:
        return _open_run(client, name, name)
    store, client = open_agreed_study(path, name)
    return _Federation(client, *read_newest_model(client, store, name))


def _open_run(client: ClientSettings, run: str, federation: str | None) -> _Federation:
    folder = RunFolder(run_path(run))
    if (folder.path / "buckets").is_dir():
        newest = _Federation(client, *read_newest_model(client, *parent_bucket(str(folder.path), federation)))
        if not any(folder.state(client.id).list(keys.LEDGERS)):  # it has charged the real ledgers, or none
            return newest
        return newest._replace(holdout_key=folder.trial_holdout_key(client.id, newest.settings))
    summary = recorded(str(folder.path)).summary  # a simulated run has only its results
    settings = validate(FederationSettings, summary["settings"], str(folder.summary))
    if federation not in (None, settings.name):
        raise SettingsError(run, [f"expected a run of {federation}, got one of {settings.name}"])
    require_usable(client, settings, set(summary.get("never_averaged", ())) != set(settings.roster))
    return _Federation(client, settings, folder.model.read_bytes(), folder.trial_holdout_key(client.id, settings))


def _to_json(federation: str, result: Personalization, out: Path) -> dict[str, Any]:
    scores = result.scores
    if scores:
        gain = gains(scores["personalized"], scores["federated"])
    else:
        gain = {}
    if BEST_ALONE in scores:
        over_local = gains(scores["personalized"], scores[BEST_ALONE])
    else:
        over_local = {}
    return {
        "federation": federation,
        "file": str(out),
        "privacy": NOT_COVERED,
        "strength": result.model.strength,
        "training_rows": result.model.rows,
        "refitted_rows": result.refitted.rows if result.refitted else None,
        "sampled_share": result.sampled_share,
        "notices": [notice.to_json() for notice in result.notices],
        "held_out_rows": scores["federated"].rows if scores else 0,
        "metrics": {model: each.metrics for model, each in scores.items()},
        "gains": {name: each.model_dump() for name, each in gain.items()},
        "gains_over_best_alone": {name: each.model_dump() for name, each in over_local.items()},
    }


def _describe(federation: str, result: Personalization, out: Path) -> str:
    lines = wrap(f"{federation}, personalised on {result.model.rows:,} training rows: {result.model.strength}")
    if result.scores:
        shown = tabulate_personalization(result.scores)
        lines += [line for verdict in judge_personalization(result.scores) for line in wrap(verdict)]
        lines += [*table([(shown.caption, *shown.head[1:]), *((row.label, *row.cells) for row in shown.rows)]), ""]
    else:
        lines.append("not evaluated: the client has no held-out rows")
    lines += wrap(result.refit_note) if result.refitted else []
    lines += [line for notice in result.notices for line in wrap(notice.line)]
    return visible("\n".join([*lines, f"privacy: {NOT_COVERED}", f"model: {out}"]))
