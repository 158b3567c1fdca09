"""The options and the output of `fedbucket new --weights`."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from string import ascii_lowercase

import click

from fedbucket.client.privacy.noise_level import describe_site_noise
from fedbucket.commands.brief import echo_lines, format_command, format_notices, format_summary
from fedbucket.commands.terminal import FILE, plain_errors
from fedbucket.consortium.trial_text import describe_privacy
from fedbucket.exchange.notices import Notice
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.settings.external import INITIAL_WEIGHTS
from fedbucket.exchange.weights import layout
from fedbucket.report.study_notices import list_study_notices
from fedbucket.scaffold import DEFAULT_SITES
from fedbucket.scaffold.external import DEFAULT_CLIP_NORM, DEFAULT_ROUNDS, ExternalRequest, write_external_federation
from fedbucket.wording import count, some

WEIGHT_OPTIONS = [
    click.Option(["--weights"], type=FILE, help="The initial weights: a safetensors or .npz file."),
    click.Option(
        ["--client", "clients"],
        multiple=True,
        metavar="ID=EXAMPLES",
        help="A site and its number of examples, which is its weight in the average. Repeatable.  "
        "[default: --sites of equal weight]",
    ),
    click.Option(["--rounds"], type=click.IntRange(1), metavar="N", help=f"[default: {DEFAULT_ROUNDS}]"),
    click.Option(
        ["--clip-norm"],
        type=click.FloatRange(0, min_open=True),
        metavar="C",
        help="With --epsilon, which then protects a whole site: the largest L2 norm of an update.  "
        f"[default: {DEFAULT_CLIP_NORM:g}]",
    ),
]
_OWN = {option.name for option in WEIGHT_OPTIONS}
_SHARED = {"path", "epsilon", "no_privacy", "sites", "masked"}


def check_weight_options(context: click.Context) -> None:
    """Raise UsageError for an option that needs --weights and lacks it, or that --weights would ignore."""
    has_weights = context.params["weights"] is not None
    for parameter in context.command.params:
        name = parameter.name or ""
        is_given = context.get_parameter_source(name) == click.core.ParameterSource.COMMANDLINE
        if is_given and context.params[name] != () and name not in _SHARED and (name in _OWN) != has_weights:
            rule = "cannot be combined with" if has_weights else "needs"
            raise click.UsageError(f"{parameter.get_error_hint(context)} {rule} --weights")


def create_from_weights(context: click.Context) -> None:
    """Create the federation that the command's options ask for, and describe it."""
    options, path = context.params, context.params["path"]
    if options["clip_norm"] is not None and options["epsilon"] is None:
        raise click.UsageError("--clip-norm needs --epsilon")
    request = ExternalRequest(
        options["weights"],
        _parse_clients(options["clients"], options["sites"]),
        options["epsilon"],
        options["masked"],
        options["rounds"] or DEFAULT_ROUNDS,
        options["clip_norm"] or DEFAULT_CLIP_NORM,
    )
    with plain_errors():
        echo_lines(_describe(path, write_external_federation(path, request)))


def _parse_clients(pairs: Sequence[str], sites: int | None) -> dict[str, int]:
    if not pairs:
        return {f"site-{letter}": 1 for letter in ascii_lowercase[: sites or DEFAULT_SITES]}
    if sites is not None:
        raise click.UsageError("expected either --client or --sites")
    examples = {}
    for pair in pairs:
        client, _, number = pair.partition("=")
        if not number.isdecimal() or not int(number) or client in examples:
            raise click.UsageError(f"--client: expected ID=EXAMPLES, such as north=1200, once per site; got {pair!r}")
        examples[client] = int(number)
    return examples


def _describe(path: Path, settings: FederationSettings) -> Iterator[str]:
    weights = layout.load((path / INITIAL_WEIGHTS).read_bytes())
    dimension = layout.count_floating(weights)
    is_equal = settings.guarantee is not None or len({entry.examples for entry in settings.client}) == 1
    fields = {
        "Sites": f"{some(settings.roster, 6)}, weighted {'equally' if is_equal else 'by their examples'}",
        "Model": f"{count(dimension, 'weight')}; every party will see {path / INITIAL_WEIGHTS}",
        "Privacy": describe_privacy(settings),
    }
    yield from format_summary(
        f"Created {settings.name}: {count(settings.rounds, 'round')} of your own training", fields
    )
    if settings.guarantee is not None:
        notices, site_noise = (
            [*list_study_notices(settings, weights=dimension)],
            describe_site_noise(settings, dimension),
        )
        if all(notice.detail != site_noise for notice in notices):
            notices.insert(0, Notice("excess-noise", site_noise))
        if any(name.endswith(("running_var", "moving_variance")) for name in weights):
            negative = "Noise can make the variances of batch normalisation negative."
            notices.append(Notice("excess-noise", negative, remedy="Use group normalisation."))
        yield from format_notices(notices)
    yield from format_command("next: ", ["fedbucket", "emulate", str(path / "federation.toml")])
