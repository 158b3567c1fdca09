"""`fedbucket privacy audit`."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from fedbucket.client.privacy.noise import system_normals, system_uniforms
from fedbucket.extras import require_extra
from fedbucket.protocol.privacy.guarantee import in_words
from fedbucket.protocol.settings import FederationSettings, read_federation
from fedbucket.ui.cli.terminal import FILE, plain_errors

if TYPE_CHECKING:
    from fedbucket.studies.audit.result import Audited


@click.command(name="audit")
@click.argument("federation", type=FILE)
@click.option("--client", metavar="ID", help="Client to audit  [default: the first of the roster]")
@click.option(
    "--trials",
    type=click.IntRange(min=100),
    default=2000,
    show_default=True,
    help="Trials for each of the two neighbouring data sets.",
)
# A bound above the claim condemns the mechanism: at 95 % one sound mechanism in twenty could be.
@click.option(
    "--confidence",
    type=click.FloatRange(0.5, 0.999999),
    default=0.9999,
    show_default=True,
    help="Confidence level of the bounds.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(federation: Path, client: str | None, trials: int, confidence: float, as_json: bool) -> None:
    """Test a privacy claim empirically.

    Sends canaries through one round of FEDERATION (a federation.toml), with secure aggregation if configured, and
    computes a lower bound on ε. For unit example, it also trains on neighbouring data sets from adversarial weights.
    A table model is audited in every kind of round. Exits with 1 if a bound exceeds the claimed ε. An audit can refute
    a claim but never prove it.
    """
    with plain_errors():
        settings = read_federation(federation)
        rounds = _audit_rounds(settings, client or settings.roster[0], trials, confidence)
        worst = max(rounds, key=lambda each: (not each.kept, each.claimed))
        if settings.uses_sums:
            planned = {"rounds": [_audit(each) for each in rounds]}
        else:
            planned = {}
        text = "\n".join(_audit_table(each, trials) for each in rounds)
        if worst.kept:
            verdict = "the claim stands"
        else:
            verdict = "the claim is refuted: the mechanism is broken"
        click.echo(json.dumps(_audit(worst) | planned, indent=2) if as_json else f"{text}\n{verdict}")
        if not worst.kept:
            raise SystemExit(1)


def _audit_rounds(settings: FederationSettings, client: str, trials: int, confidence: float) -> "list[Audited]":
    # Imported here: they load SciPy's statistics, and the second one torch.
    if settings.uses_sums:
        require_extra("tables")
        from fedbucket.studies.audit.sum_rounds import audit_plan

        return audit_plan(settings, client, trials, confidence, system_normals, system_uniforms)
    require_extra("client")
    from fedbucket.studies.audit.one_round import audit_round

    return [audit_round(settings, client, trials, confidence, system_normals, system_uniforms)]


def _audit(found: "Audited") -> dict[str, Any]:
    return {
        "unit": found.unit,
        "adjacency": found.adjacency,
        "delta": found.delta,
        "epsilon_claimed": found.claimed,
        "epsilon_if_masks_fail": found.if_masks_fail,
        "epsilon_audited": found.found.epsilon if found.found else None,
        "epsilon_trained": found.trained.epsilon if found.trained else None,
        "epsilon_trained_general": found.trained_general.epsilon if found.trained_general else None,
        "confidence": found.confidence,
        "kept": found.kept,
    } | ({"round": found.round[0], "kind": found.round[1], "largest_move": found.largest_move} if found.round else {})


def _audit_table(found: "Audited", trials: int) -> str:
    unit = in_words(found.unit, found.adjacency, found.delta)
    if found.round:
        title = f"round {found.round[0]}, {found.round[1]}"
    else:
        title = "one round"
    lines = [f"{title} ({unit})", f"  claimed  ε = {found.claimed:.4f}"]
    if found.if_masks_fail is not None:
        lines.append(f"           ε = {found.if_masks_fail:.4f} if secure aggregation fails")
    tried = [
        (found.found, f"canaries, {trials}"),
        (found.trained, f"training from adversarial weights, {found.trainings}"),
        (found.trained_general, f"training on the general path, {found.trainings}"),
    ]
    bounds = [f"ε ≥ {bound.epsilon:.4f} by {way} runs in each world" for bound, way in tried if bound]
    lines += [f"{'' if number else '  audited':<9}  {bound}" for number, bound in enumerate(bounds)]
    lines.append(f"           with {found.confidence:.2%} confidence")
    if found.found is None and found.if_masks_fail is not None:
        lines.append("           one site was tested with all of the noise; sharing it among the sites was not tested")
    if found.largest_move is not None:
        lines.append(f"           one {found.unit} moved the sum by at most {found.largest_move:.4f} of its bound")
    return "\n".join(lines)
