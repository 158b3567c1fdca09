"""`fedbucket privacy audit`: attack a study's privacy mechanism, and compare the measured ε with the claimed ε.

A *canary* is a synthetic contribution whose presence the attack tries to detect in a round's output.

A table model that is fitted from sums over rows (`uses_sums`) has several kinds of round. Each kind is audited, and
`Audited.round` identifies it. Any other study gets a single audit, whose `round` is None.
"""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from fedbucket.client.privacy.noise import system_normals, system_uniforms
from fedbucket.extras import require_extra
from fedbucket.protocol.privacy.guarantee import format_guarantee
from fedbucket.protocol.settings import FederationSettings, read_federation
from fedbucket.ui.cli.terminal import FEDERATION_FILE, plain_errors

if TYPE_CHECKING:
    from fedbucket.studies.audit.result import Audited


@click.command(name="audit")
@click.argument("federation", type=FEDERATION_FILE)
@click.option("--client", metavar="ID", help="Site to audit  [default: the first of the roster]")
@click.option(
    "--trials",
    type=click.IntRange(min=100),
    default=2000,
    show_default=True,
    help="Trials for each of the two neighbouring data sets.",
)
# The default is high because, at 95 %, one sound mechanism in twenty could be reported as broken.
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
    computes a lower bound on ε. With privacy per example, it also trains on neighbouring data sets, starting from
    adversarial weights. A table model is audited in every kind of round. Exits with 1 if a bound exceeds the claimed ε.
    An audit can refute a claim but never prove it.
    """
    with plain_errors():
        settings = read_federation(federation)
        audits = _audit_rounds(settings, client or settings.roster[0], trials, confidence)
        refuted_audits = [audit for audit in audits if not audit.claim_holds]
        # The summary is the round with the largest claimed ε, among the refuted rounds if there are any.
        summary = max(refuted_audits or audits, key=lambda audit: audit.claimed)

        if as_json:
            content = _to_json(summary)
            if settings.uses_sums:
                content["rounds"] = [_to_json(audit) for audit in audits]
            click.echo(json.dumps(content, indent=2))
        else:
            for audit in audits:
                click.echo(_describe_audit(audit, trials))
            click.echo("the claim stands" if summary.claim_holds else "the claim is refuted: the mechanism is broken")
        if not summary.claim_holds:
            raise SystemExit(1)


def _audit_rounds(settings: FederationSettings, client: str, trials: int, confidence: float) -> "list[Audited]":
    # The audits are imported late, because both load SciPy, and `one_round` loads torch too.
    if settings.uses_sums:
        require_extra("tables")
        from fedbucket.studies.audit.sum_rounds import audit_plan

        return audit_plan(settings, client, trials, confidence, system_normals, system_uniforms)
    require_extra("client")
    from fedbucket.studies.audit.one_round import audit_round

    return [audit_round(settings, client, trials, confidence, system_normals, system_uniforms)]


def _to_json(audit: "Audited") -> dict[str, Any]:
    content: dict[str, Any] = {
        "unit": audit.unit,
        "adjacency": audit.adjacency,
        "delta": audit.delta,
        "epsilon_claimed": audit.claimed,
        "epsilon_if_masks_fail": audit.if_masks_fail,
        "epsilon_audited": audit.canary_bound.epsilon if audit.canary_bound else None,
        # The lower bounds from training on neighbouring data. The second is for models whose gradients cannot be
        # batched, and are computed one example at a time (the "general path").
        "epsilon_trained": audit.trained.epsilon if audit.trained else None,
        "epsilon_trained_general": audit.trained_general.epsilon if audit.trained_general else None,
        "confidence": audit.confidence,
        "kept": audit.claim_holds,
    }
    if audit.round:
        number, kind = audit.round
        content.update(round=number, kind=kind, largest_move=audit.largest_move)
    return content


def _describe_audit(audit: "Audited", trials: int) -> str:
    """Return one round's claimed ε, and the lower bound from each attack, for a terminal."""
    guarantee_terms = format_guarantee(audit.unit, audit.adjacency, audit.delta)
    if audit.round:
        number, kind = audit.round
        title = f"round {number}, {kind}"
    else:
        title = "one round"
    lines = [f"{title} ({guarantee_terms})", f"  claimed  ε = {audit.claimed:.4f}"]
    sites_share_noise = audit.if_masks_fail is not None
    if sites_share_noise:
        lines.append(f"           ε = {audit.if_masks_fail:.4f} if secure aggregation fails")
    attacks = [
        (audit.canary_bound, "canaries", trials),
        (audit.trained, "training from adversarial weights", audit.trainings),
        (audit.trained_general, "training on the general path", audit.trainings),
    ]
    heading = "audited"  # only beside the first bound
    for bound, method, runs in attacks:
        if bound:
            lines.append(f"  {heading:<7}  ε ≥ {bound.epsilon:.4f} by {method}, {runs} runs on each data set")
            heading = ""
    lines.append(f"           with {100 * audit.confidence:g}% confidence")
    # Only the canaries go through secure aggregation. They are skipped if training samples its rows, as DP-SGD does.
    if sites_share_noise and audit.canary_bound is None:
        lines.append("           one site was tested with all of the noise; sharing it among the sites was not tested")
    if audit.largest_move is not None:
        lines.append(f"           one {audit.unit} moved the sum by at most {audit.largest_move:.4f} of its bound")
    return "\n".join(lines)
