"""The options of `fedbucket new` that say how a study trains, whatever its source."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

from fedbucket.studies.create.methods import FULL_BATCH_ROUNDS, StudyOptions
from fedbucket.studies.create.protection import DEFAULT_EPSILON
from fedbucket.studies.create.templates import DP_SGD, FULL_BATCH, TEMPLATES

TRAINING_OPTIONS = [
    click.Option(
        ["--rounds"],
        type=click.IntRange(1),
        metavar="N",
        help=f"The number of training rounds.  [default: by the model; {FULL_BATCH_ROUNDS} for private gradient steps]",
    ),
    click.Option(
        ["--quorum"],
        type=click.IntRange(1),
        metavar="N",
        help="How many sites a round needs.  [default: all with secure aggregation]",
    ),
    click.Option(
        ["--learning-rate"],
        type=click.FloatRange(0, min_open=True),
        metavar="RATE",
        help="The rate of the coordinator's optimizer if it has one, and otherwise that of the sites.",
    ),
    click.Option(
        ["--clip-norm"],
        type=click.FloatRange(0, min_open=True),
        metavar="C",
        help="With privacy: a fixed bound on the L2 norm of an example's gradient, or of a site's update.  "
        "[default: self-tuned where that suits the model, otherwise 1]",
    ),
    click.Option(
        ["--mechanism"],
        type=click.Choice([FULL_BATCH, DP_SGD]),
        metavar="NAME",
        help=f"With privacy per example: {FULL_BATCH} takes one step per round, and the sites share the noise. "
        f"{DP_SGD} needs less computing, and adds more noise.  [default: {FULL_BATCH}]",
    ),
    click.Option(
        ["--sampling-probability"],
        type=click.FloatRange(0, 1, min_open=True),
        metavar="Q",
        help="With privacy per example: the share of the examples in each step. Less saves computing, and raises ε "
        "if secure aggregation fails.  [default: 1; for a task or a script, proposed from 10,000 examples on]",
    ),
    click.Option(["--share-metrics"], is_flag=True, help="Let the sites send their metrics, without noise."),
    click.Option(
        ["--private-score"],
        is_flag=True,
        help="With self-tuning: the last four rounds score the final model on held-out examples, covered by ε.",
    ),
    click.Option(
        ["--score", "scores"],
        multiple=True,
        metavar="NAME",
        help="With --private-score: a score of your own between 0 and 1, instead of accuracy or AUC. Repeatable.",
    ),
]
TRAINING_FLAGS = {str(option.name): option.opts[0] for option in TRAINING_OPTIONS}
_PER_EXAMPLE_OPTIONS = ("mechanism", "sampling_probability")
_CHOOSE_PRIVACY = """choose --epsilon or --no-privacy. No default suits this study, because {reason}.
  {flags}: noise hides each whole site. With few sites, it ruins the model.
  --no-privacy, without --protect: no noise, so updates and models can leak training data.
The default, ε = {epsilon:g} per example, needs {alternative}."""


def read_study_options(values: Mapping[str, Any]) -> StudyOptions:
    """Return the shared options among a command's values; raises UsageError for a useless or a missing one."""
    unit = values["protect"] or ("example" if values["weights"] is None else "client")
    for name in ("protect", "clip_norm", *_PER_EXAMPLE_OPTIONS):
        if values[name] is None:
            continue
        flag = "--" + name.replace("_", "-")
        if name in _PER_EXAMPLE_OPTIONS and unit != "example":
            raise click.UsageError(f"{flag} needs --protect example")
        if values["no_privacy"]:
            raise click.UsageError(f"{flag} cannot be combined with --no-privacy")
    training = {name: values[name] for name in TRAINING_FLAGS}
    return StudyOptions(_choose_epsilon(values, unit), unit, masked=values["masked"], **training)


def _choose_epsilon(values: Mapping[str, Any], unit: str) -> float | None:
    """Return the chosen ε or the default; raises UsageError if only whole sites could be protected."""
    epsilon: float | None = values["epsilon"]
    has_tables = values["first"] or values["dictionary"]  # their default depends on the model, and is chosen later
    if epsilon is not None or values["no_privacy"] or has_tables:
        return epsilon

    template = TEMPLATES.get(values["template"])
    flags = "--epsilon E"
    if template is not None and template.private is None:
        reason = "a NumPy task runs its own training loop, in which single examples cannot be protected"
        flags += " --protect client"
        alternative = "a PyTorch task, or --from with your tables"
    elif values["protect"] == "client":
        reason = "the ε that a whole site can afford depends on the number of sites"
        alternative = "--protect example"
    elif unit == "client":
        reason = "single examples cannot be protected in finished weights"
        alternative = "--protect example, and scripts that call round.train() or round.submit_gradients()"
    else:
        return DEFAULT_EPSILON
    message = _CHOOSE_PRIVACY.format(reason=reason, flags=flags, epsilon=DEFAULT_EPSILON, alternative=alternative)
    raise click.UsageError(message)


def parse_clients(pairs: Sequence[str], sites: int | None) -> dict[str, int]:
    """Return each site's number of examples from the values of --client; raises UsageError."""
    if pairs and sites is not None:
        raise click.UsageError("expected either --client or --sites")
    examples = {}
    for pair in pairs:
        client, _, number = pair.partition("=")
        is_positive_integer = number.isdecimal() and int(number) > 0
        if not is_positive_integer or client in examples:
            raise click.UsageError(f"--client: expected ID=EXAMPLES, such as north=1200, once per site; got {pair!r}")
        examples[client] = int(number)
    return examples
