"""The output of `fedbucket new`: the proposal, the columns left out, warnings, and the next step."""

from collections.abc import Collection, Iterator
from pathlib import Path

from fedbucket.networks.tasks.few_steps import warn_of_few_steps
from fedbucket.networks.tasks.mean_notices import describe_uploads
from fedbucket.networks.tasks.score_results import summarise_scoring
from fedbucket.protocol.masking.cost import warn_of_many_masked_sites
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.privacy.absence_cost import warn_of_exposing_absence
from fedbucket.protocol.settings import FederationSettings, read_federation
from fedbucket.protocol.shell import format_command
from fedbucket.reports.content.study_notices import list_study_notices, warn_of_fixed_clipping
from fedbucket.studies.create.templates import DP_SGD, TaskTemplate
from fedbucket.studies.create.trial import MADE_UP_FOLDER, Trial
from fedbucket.studies.create.trial_sites import DATA_FOLDER
from fedbucket.studies.propose.preparation import PreparedStudy
from fedbucket.studies.propose.trial_text import (
    describe_draft_privacy,
    describe_quorum,
    drop_default_warning,
    list_fields,
    list_left_out,
)
from fedbucket.table_models.proposals.request import ModelRequest
from fedbucket.ui.cli.brief import format_list, format_notices, format_summary, wrap
from fedbucket.wording import join_first_few

_KEY_LOCATION = "each site's private key is beside its file in clients/"


def format_table_study(
    file: Path, request: ModelRequest, trial: Trial, prepared: PreparedStudy, offered_table: str | None = None
) -> Iterator[str]:
    """Yield the output for the federation.toml of a table study. `trial` is the study's new folder.

    Args:
        offered_table: the name of the members' table whose dictionaries the study was drafted from.
    """
    settings = prepared.settings
    proposal = trial.proposal
    fields = list_fields(trial)
    if settings.secure_aggregation:
        fields["Keys"] = _KEY_LOCATION
    has_copied_rows = bool(trial.sites.held_rows)  # for example, if one table was divided into sites
    if has_copied_rows:
        fields["Data"] = f"{file.with_name(DATA_FOLDER)} has a copy of each site's rows: do not share it"
    if trial.is_made_up:
        fields["Data"] = f"{file.with_name(MADE_UP_FOLDER)} has made-up rows, only for a rehearsal"
    if offered_table:
        fields["Table"] = f"propose the study with `start --table {offered_table}`"
    headline, *notes = request.describe(settings)
    yield from format_summary(f"Created {settings.name}: {headline}", fields)
    yield from format_list("Read:", trial.file_summaries)
    yield from format_list("Left out:", list_left_out(proposal))
    for note in notes:
        yield from wrap(note)
    if prepared.precision:  # a sentence on the expected width of the confidence intervals
        yield from wrap(prepared.precision)
    yield from format_notices(drop_default_warning(settings, prepared.notices))
    has_schema_from_data = bool(proposal.table.learned)
    if has_schema_from_data and settings.uses_dp:
        yield from wrap(
            f"The ranges and categories in {file} come from these data. Before others see them, agree on public ones, "
            "or replace them by differentially private ones:"
        )
        yield from format_command("  ", ["fedbucket", "statistics", str(file)])
        if proposal.table.typical_sizes:
            yield from wrap("Its typical sizes stay without noise, unless you delete them.")
    else:
        caveat = ", and ε does not cover them" if settings.uses_dp else ""
        facts = (
            "column names, categories and typical sizes"
            if proposal.table.typical_sizes
            else "column names and categories"
        )
        yield from wrap(f"Review {file}: every party will see its {facts}{caveat}.")
    yield from format_command("next: ", ["fedbucket", "run", str(file)])


def format_task_study(file: Path, template: TaskTemplate | None) -> Iterator[str]:
    """Yield the output for a new study that trains a task.py on synthetic data. No `template` means the default."""
    settings = read_federation(file)
    fields = {
        "Sites": join_first_few(settings.roster) + describe_quorum(settings),
        "Privacy": describe_draft_privacy(settings),
        "Score": summarise_scoring(settings),
        "Uploads": describe_uploads(settings) if allows_moment_weights(settings) else "",
        "Keys": _KEY_LOCATION if settings.secure_aggregation else "",
        "Task": f"{file.with_name('task.py')}: replace its model and its data by your own",
    }
    headline = f"Created {settings.name}: {settings.rounds} rounds of {_name_method(settings)} on synthetic data"
    yield from format_summary(headline, {name: value for name, value in fields.items() if value})
    if settings.uses_dp:
        classes = template.private.classes if template and template.private else None
        yield from _format_private_notices(settings, classes)
    else:
        yield from format_notices(warn_of_exposing_absence(settings))
    yield from format_notices([*warn_of_few_steps(settings), *warn_of_many_masked_sites(settings)])
    if template is not None and template.needs:
        yield f"The task needs more packages: {template.needs}"
    yield from format_command("next: ", ["fedbucket", "run", str(file)])


def format_deployed_study(file: Path, sized_clients: Collection[str]) -> Iterator[str]:
    """Yield the output for settings from the sites' cards. Sites outside `sized_clients` have placeholder sizes."""
    settings = read_federation(file)
    sizes = [f"{entry.id} ({entry.examples:,} examples)" for entry in settings.client]
    fields = {
        "Sites": join_first_few(sizes),
        "Privacy": describe_draft_privacy(settings),
        "Score": summarise_scoring(settings),
    }
    yield from format_summary(f"Created {file}", {name: value for name, value in fields.items() if value})
    if settings.uses_dp:
        yield from _format_private_notices(settings, classes=None)
    yield from format_notices([*warn_of_few_steps(settings), *warn_of_many_masked_sites(settings)])
    if len(sized_clients) < len(settings.client):
        yield "next: review it, enter each site's real number of examples, and send it to the sites"
    else:
        yield "next: review it, and send it to the sites"


def _format_private_notices(settings: FederationSettings, classes: int | None) -> Iterator[str]:
    notices = [*list_study_notices(settings), *warn_of_fixed_clipping(settings, classes)]
    yield from format_notices(drop_default_warning(settings, notices))


def _name_method(settings: FederationSettings) -> str:
    """Return the phrase that completes "N rounds of …"."""
    if settings.guarantee is None or not settings.protects_examples:
        return "training"
    if settings.samples_rounds:
        return f"one private step (a share of {settings.guarantee.round_sampling_rate:g} of the examples)"
    if settings.guarantee.mechanism == DP_SGD:
        return "DP-SGD"
    return "one private full-batch step"
