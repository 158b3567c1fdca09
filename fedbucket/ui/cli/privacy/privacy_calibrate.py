"""`fedbucket privacy calibrate`: compute the noise of the Ornstein-Uhlenbeck mechanism or of DP-SGD.

Each Ornstein-Uhlenbeck round is a Gaussian mechanism with noise multiplier z: the ratio of the noise's standard
deviation to the sensitivity of the value that it is added to. So r rounds together satisfy Gaussian differential
privacy with μ = √r / z, which `gaussian_epsilon` converts to ε. `client.privacy.ou` defines the other symbols.
"""

import json
from typing import Any

import click
from click.core import ParameterSource

from fedbucket.client.privacy.accounting import GaussianRelease, epsilon
from fedbucket.client.privacy.ou import DEFAULT_THETA, DEFAULT_TIME, calibrate
from fedbucket.client.privacy.step_noise import StepNoise
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.checks import require_positive
from fedbucket.protocol.privacy.guarantee import format_guarantee, gaussian_epsilon
from fedbucket.protocol.privacy.sampled_loss import calibrate_multiplier, calibrate_sampled
from fedbucket.protocol.privacy.sensitivity import client_sensitivity, one_step_sensitivity
from fedbucket.protocol.settings import MAX_ROUNDS
from fedbucket.protocol.settings.privacy import count_steps
from fedbucket.protocol.settings.secure_aggregation import SecureAggregation, min_honest_clients
from fedbucket.ui.cli.terminal import plain_errors

_LARGE_EPSILON = 10  # above, the guarantee says little: an attacker's odds may change by a factor of e^10


@click.command(name="calibrate")
@click.option("--epsilon", "target", type=float, required=True, help="ε of all rounds together.")
@click.option("--delta", type=float, required=True, help="δ of the guarantee.")
@click.option(
    "--rounds", type=click.IntRange(1, MAX_ROUNDS), required=True, help="The number of rounds that share the budget."
)
@click.option("--clip-norm", type=float, required=True, help="L2 bound C on the update, or on one example's gradient.")
@click.option(
    "--unit", type=click.Choice(["client", "example"]), default="client", show_default=True, help="What is protected."
)
@click.option("--examples", type=click.IntRange(min=1), help="Unit example: one site's declared number of examples.")
@click.option("--learning-rate", type=float, help="Unit example: learning rate.")
@click.option("--theta", type=float, default=DEFAULT_THETA, show_default=True, help="θ, the rate of reversion.")
@click.option("--time", type=float, default=DEFAULT_TIME, show_default=True, help="t, how long the process runs.")
@click.option("--clients", type=click.IntRange(min=1), help="With secure aggregation or DP-SGD: number of sites.")
@click.option("--quorum", type=click.IntRange(min=1), help="With secure aggregation: the quorum; all, if left out.")
@click.option(
    "--colluding", type=click.IntRange(min=0), default=1, show_default=True, help="Maximum number of colluding sites."
)
@click.option(
    "--sampling-probability",
    type=click.FloatRange(0, 1, min_open=True),
    help="Calibrate DP-SGD, with this share of a site's examples in each step.",
)
@click.option("--local-epochs", type=click.IntRange(min=1), help="DP-SGD: epochs per round.  [default: 1]")
@click.option("--weights", type=click.IntRange(min=1), help="DP-SGD: number of trained weights.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(
    target: float,
    delta: float,
    rounds: int,
    clip_norm: float,
    unit: str,
    examples: int | None,
    learning_rate: float | None,
    theta: float,
    time: float,
    clients: int | None,
    quorum: int | None,
    colluding: int,
    as_json: bool,
    sampling_probability: float | None = None,
    local_epochs: int | None = None,
    weights: int | None = None,
) -> None:
    """Compute the noise needed for a given ε and δ.

    Prints the noise parameters (z, σ, a, s) and the ε after each round. `--unit client` replaces one site's whole data
    set: Δ = 2C. `--unit example` adds or removes one example, with one full-batch step per round: Δ = ηC/n. With
    --clients, also prints each site's share of the noise under secure aggregation, for several quorums.

    With --sampling-probability it calibrates DP-SGD, for --clients with --examples each. Add --weights and the
    --learning-rate of plain SGD to be warned of noise that would swamp the model.
    """
    with plain_errors():
        if sampling_probability is not None:
            _check_dp_sgd_options(unit)
            if examples is None:
                raise click.UsageError("DP-SGD: --examples missing: the noise depends on the expected batch size")
            steps = rounds * count_steps(local_epochs or 1, sampling_probability)
            num_clients = clients or 1
            noise = StepNoise(
                multiplier=calibrate_sampled(target, delta, sampling_probability, steps),
                clip_norm=require_positive("--clip-norm", clip_norm),
                steps=steps,
                clients=num_clients,
                batch=sampling_probability * examples * num_clients,  # expected examples per step, over all sites
                step_size=None if learning_rate is None else require_positive("--learning-rate", learning_rate),
            )
            click.echo(_describe_dp_sgd(noise, target, delta, examples, weights, as_json))
            return

        if local_epochs or weights:
            raise click.UsageError("--local-epochs and --weights are for DP-SGD: add --sampling-probability")
        sensitivity = _compute_sensitivity(unit, clip_norm, examples, learning_rate)
        if quorum is not None:
            has_enough_clients = clients is not None and quorum <= clients
            if not has_enough_clients:
                raise click.UsageError(f"--quorum {quorum}: expected --clients, and a quorum no larger than that")
        calibration, notices = _calibrate_ou(target, delta, rounds, sensitivity, unit, examples, theta, time)
        if clients is not None:
            multiplier = calibration["noise_multiplier"]
            calibration["shares"] = _list_noise_shares(clients, quorum or clients, colluding, multiplier, rounds, delta)
        click.echo(json.dumps(calibration, indent=2) if as_json else _describe_calibration(calibration, notices))


def _calibrate_ou(
    target: float,
    delta: float,
    rounds: int,
    sensitivity: float,
    unit: str,
    examples: int | None,
    theta: float,
    time: float,
) -> tuple[dict[str, Any], list[Notice]]:
    """Calibrate the Ornstein-Uhlenbeck mechanism to ε = `target`. Return the --json fields and the warnings."""
    adjacency = "replace-one" if unit == "client" else "add-or-remove"
    multiplier = calibrate_multiplier(target, delta, rounds)
    process = calibrate(multiplier, sensitivity, theta, time)
    total_epsilon = epsilon([GaussianRelease(multiplier)] * rounds, delta)
    notices = _warn_of_weakness(total_epsilon, delta, examples)
    round_counts = range(1, rounds + 1)
    mu_by_round = [rounds_so_far**0.5 / multiplier for rounds_so_far in round_counts]  # Gaussian DP: μ = √rounds / z
    calibration = {
        "unit": unit,
        "adjacency": adjacency,
        "delta": delta,
        "epsilon": total_epsilon,
        "noise_multiplier": multiplier,
        "sensitivity": sensitivity,
        "sigma": process.sigma,
        "contraction": process.contraction,  # e^(−θt), the share of the update that remains
        "noise_sd": process.noise_sd,
        "examples": examples,
        "epsilon_by_round": [gaussian_epsilon(mu, delta) for mu in mu_by_round],
        "warnings": [notice.sentence for notice in notices],
    }
    return calibration, notices


def _compute_sensitivity(unit: str, clip_norm: float, examples: int | None, learning_rate: float | None) -> float:
    """Return the L2 sensitivity of one round; raises UsageError if the options do not suit the unit."""
    if unit == "client":
        if examples is not None or learning_rate is not None:
            raise click.UsageError("unit client takes neither --examples nor --learning-rate: Δ = 2C")
        return client_sensitivity(clip_norm)
    if examples is None or learning_rate is None:
        options = {"--examples": examples, "--learning-rate": learning_rate}
        missing_flags = " and ".join(flag for flag, value in options.items() if value is None)
        raise click.UsageError(f"unit example: {missing_flags} missing: Δ = ηC/n, one full-batch step per round")
    return one_step_sensitivity(learning_rate, clip_norm, examples, "add-or-remove")


def _check_dp_sgd_options(unit: str) -> None:
    """Raise UsageError if the user has passed an option that does not apply to DP-SGD."""
    context = click.get_current_context()
    names = ["theta", "time", "quorum", "colluding"]
    if unit == "client":  # the default, which DP-SGD ignores; only an explicit `--unit client` is refused
        names.append("unit")
    flags = [f"--{name}" for name in names if context.get_parameter_source(name) != ParameterSource.DEFAULT]
    if flags:
        raise click.UsageError(f"DP-SGD protects one example, without secure aggregation: leave out {', '.join(flags)}")


def _describe_dp_sgd(
    noise: StepNoise, target: float, delta: float, examples: int, weights: int | None, as_json: bool
) -> str:
    """Return the noise of DP-SGD with its warnings, as JSON or as text. `target` is the ε of all steps."""
    notices = [Notice("excess-noise", warning) for warning in noise.list_warnings(weights)]
    notices += _warn_of_weakness(target, delta, examples)
    if as_json:
        warnings = [notice.sentence for notice in notices]
        guarantee = {"unit": "example", "adjacency": "add-or-remove", "delta": delta, "epsilon": target}
        sizes = {"noise_multiplier": noise.multiplier, "steps": noise.steps, "noise_sd": noise.sd, "drift": noise.drift}
        ratio = noise.signal_to_noise(weights) if weights else None
        return json.dumps(guarantee | sizes | {"signal_to_noise": ratio, "warnings": warnings}, indent=2)
    lines = [
        f"ε = {target:g} after {noise.steps} steps of DP-SGD ({format_guarantee('example', 'add-or-remove', delta)})",
        f"  z  noise multiplier     {noise.multiplier:.6g}",
        f"  s  noise per coordinate {noise.sd:.6g}, in a step's mean gradient",
    ]
    if weights:
        noise_norm = noise.sd * weights**0.5
        lines.append(f"  L2 norm of that noise   {noise_norm:.6g}; of the gradient, at most {noise.clip_norm:g}")
    if noise.drift is not None:
        lines.append(f"  noise on a final weight {noise.drift:.6g}")
    lines += [f"  {notice.line}" for notice in notices]
    return "\n".join(lines)


def _list_noise_shares(
    clients: int, quorum: int, colluding: int, multiplier: float, rounds: int, delta: float
) -> list[dict[str, Any]]:
    """Return a client's noise share for each quorum from `quorum` up; raises ValueError if `quorum` is too small."""
    secure = SecureAggregation(colluding=colluding)
    shares = []
    conflicts = list(secure.contradictions(clients, quorum))
    if conflicts:
        raise ValueError("\n".join(conflicts))
    for candidate_quorum in range(quorum, clients + 1):
        threshold = secure.best_threshold(clients, candidate_quorum)  # how many clients must answer to unmask a sum
        honest_clients = min_honest_clients(clients, candidate_quorum, colluding, threshold)
        # Every sum holds the noise of at least `honest_clients` clients. Variances add, so each client needs only
        # 1/√honest_clients of the required standard deviation. If secure aggregation fails, a client is protected by
        # its own noise alone, so μ = √rounds / z grows by the factor √honest_clients.
        fallback_epsilon = gaussian_epsilon((rounds * honest_clients) ** 0.5 / multiplier, delta)
        shares.append(
            {
                "clients": clients,
                "quorum": candidate_quorum,
                "colluding": colluding,
                "threshold": threshold,
                "noises": honest_clients,
                "share": honest_clients**-0.5,
                "epsilon_if_masks_fail": fallback_epsilon,
            }
        )
    return shares


def _describe_calibration(calibration: dict[str, Any], notices: list[Notice]) -> str:
    """Return the fields of the --json output as text, with warnings of a weak guarantee."""
    guarantee_terms = format_guarantee(calibration["unit"], calibration["adjacency"], calibration["delta"])
    epsilon_by_round = calibration["epsilon_by_round"]
    lines = [
        f"ε = {calibration['epsilon']:.6g} after {len(epsilon_by_round)} rounds ({guarantee_terms})",
        f"  z  noise multiplier     {calibration['noise_multiplier']:.6g}",
        f"  Δ  L2 sensitivity       {calibration['sensitivity']:.6g}",
        f"  σ  diffusion            {calibration['sigma']:.6g}",
        f"  a  contraction          {calibration['contraction']:.6g}",
        f"  s  noise per coordinate {calibration['noise_sd']:.6g}",
        "  ε after each round      " + " ".join(f"{value:.3g}" for value in epsilon_by_round),
    ]
    lines += [_describe_share(share, guarantee_terms) for share in calibration.get("shares", ())]
    lines += [f"  {notice.line}" for notice in notices]
    return "\n".join(lines)


def _warn_of_weakness(total_epsilon: float, delta: float, examples: int | None) -> list[Notice]:
    notices = []
    if total_epsilon > _LARGE_EPSILON:
        problem = f"ε above {_LARGE_EPSILON} is a weak guarantee; use more noise, fewer rounds, or unit example"
        notices.append(Notice("weak-epsilon", problem))
    if examples is not None and delta * examples >= 1:
        problem = f"δ is not below 1/{examples}: publishing one of {examples} rows would satisfy this guarantee"
        notices.append(Notice("weak-delta", problem))
    return notices


def _describe_share(share: dict[str, Any], guarantee_terms: str) -> str:
    sites_add = "site adds" if share["noises"] == 1 else "sites add"
    return (
        f"  {share['quorum']} of {share['clients']} sites, {share['colluding']} colluding: "
        f"at least {share['noises']} honest {sites_add} noise to every sum, "
        f"each with {share['share']:.3g} times the required standard deviation; threshold {share['threshold']}; "
        f"if secure aggregation fails, ε = {share['epsilon_if_masks_fail']:.4g} ({guarantee_terms})"
    )
