"""The options and the output of `fedbucket new --weights`, for a study that each site trains with its own script."""

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from string import ascii_lowercase

import click

from fedbucket.extras import advising_extra
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.external import INITIAL_WEIGHTS
from fedbucket.protocol.shell import format_command
from fedbucket.protocol.weights import layout
from fedbucket.studies.create import DEFAULT_SITES
from fedbucket.studies.create.external import (
    ExternalRequest,
    write_external_federation,
)
from fedbucket.studies.propose.script_study_text import list_script_fields, list_script_notices
from fedbucket.studies.propose.trial_text import drop_default_warning
from fedbucket.ui.cli.brief import echo_lines, format_notices, format_summary
from fedbucket.ui.cli.study.new_training import TRAINING_FLAGS, parse_clients, read_study_options
from fedbucket.ui.cli.terminal import FILE, plain_errors
from fedbucket.wording import count

WEIGHT_OPTIONS = [
    click.Option(["--weights"], type=FILE, help="The initial weights: a safetensors or .npz file."),
    click.Option(
        ["--untrained"],
        multiple=True,
        metavar="PATTERN",
        help="Tensors that no gradient trains, such as 'encoder.*'. Batch statistics are detected. Repeatable.",
    ),
]
_ONLY_WITH_WEIGHTS = {option.name for option in WEIGHT_OPTIONS}
_ALWAYS_ALLOWED = {"path", "epsilon", "no_privacy", "protect", "sites", "clients", "masked", *TRAINING_FLAGS}


def check_weight_options(context: click.Context) -> None:
    """Raise UsageError for an option that needs --weights and lacks it, or that --weights would ignore."""
    has_weights = context.params["weights"] is not None
    for parameter in context.command.params:
        name = parameter.name or ""
        is_given = context.get_parameter_source(name) == click.core.ParameterSource.COMMANDLINE
        # click can report a variadic argument without values as given on the command line.
        is_empty = context.params.get(name) == ()
        if not is_given or is_empty or name in _ALWAYS_ALLOWED:
            continue
        if has_weights and name not in _ONLY_WITH_WEIGHTS:
            raise click.UsageError(f"{parameter.get_error_hint(context)} cannot be combined with --weights")
        if not has_weights and name in _ONLY_WITH_WEIGHTS:
            flag = parameter.get_error_hint(context)
            raise click.UsageError(f"{flag} needs --weights. A task freezes weights in its model()")


def create_from_weights(context: click.Context) -> None:
    """Create the federation that the command's options ask for, and describe it."""
    values = context.params
    path = values["path"]
    options = read_study_options(values)
    examples = parse_clients(values["clients"], values["sites"])
    if not examples and options.unit == "example":
        raise click.UsageError("--protect example needs each site's number of examples: add --client ID=EXAMPLES")
    if not examples:  # all sites get the same weight
        examples = {f"site-{letter}": 1 for letter in ascii_lowercase[: values["sites"] or DEFAULT_SITES]}
    request = ExternalRequest(values["weights"], examples, untrained=values["untrained"], **asdict(options))
    with plain_errors(), advising_extra("emulators"):
        settings = write_external_federation(path, request)
        echo_lines(_describe(path, settings))


def _describe(path: Path, settings: FederationSettings) -> Iterator[str]:
    weights = layout.load((path / INITIAL_WEIGHTS).read_bytes())
    headline = f"Created {settings.name}: {count(settings.rounds, 'round')} of your own training"
    # `quorum_option` precedes the number in a suggestion such as "--quorum 2", so it ends with a space.
    yield from format_summary(headline, list_script_fields(path, settings, weights, quorum_option="--quorum "))
    yield from format_notices(drop_default_warning(settings, list_script_notices(settings, weights)))
    yield from format_command("next: ", ["fedbucket", "emulate", str(path / "federation.toml")])
