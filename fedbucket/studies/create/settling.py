"""Propose the schema of a study from its files, and collect the questions that the files leave open."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from fedbucket.client.holdout_key import public_holdout_key
from fedbucket.protocol.errors import OpenQuestions, RequestError, TaskError
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.studies.create.column_choice import (
    find_variables,
    narrow_columns,
)
from fedbucket.studies.create.file_labels import settle_labels, settle_outcome
from fedbucket.studies.create.missing_codes import CodeDeclarations
from fedbucket.studies.create.person_doubts import settle_person, warn_of_identifier
from fedbucket.studies.create.trial_sites import TrialSites
from fedbucket.studies.create.value_checks import add_class_rows, add_typical_sizes, ask_about_event, ask_about_units
from fedbucket.table_models.proposals.labels import add_labels, describe_changed_units
from fedbucket.table_models.proposals.request import ModelRequest, Scope, apply_answer
from fedbucket.tables.checks.checking import Checked, check
from fedbucket.tables.checks.flaws import list_cell_flaws, refuse_flaws
from fedbucket.tables.formats.image_folders import has_images
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.inclusion import with_criteria
from fedbucket.tables.schema.column_options import match_leading_name, split_level
from fedbucket.tables.schema.proposal import SchemaProposal, merge_doubts
from fedbucket.tables.schema.questions import Question
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.unused_columns import without_unused_names

_DECISIVE_SHARE = 0.25  # so many lost cells can be the reason why a proposal leaves their column out


def settle_schema(
    sites: Sites, trial_sites: TrialSites, request: ModelRequest, scope: Scope
) -> tuple[SchemaProposal, dict[str, Checked], list[Question]]:
    """Return the proposed schema, each site's counts, and the open questions, for which the schema has guesses."""
    if not request.reads_images:
        _require_no_image_folders(sites)
    sites.variables = find_variables(request, scope, sites.names)
    questions = list(trial_sites.questions)
    guesses_person = scope.person is None
    if guesses_person and trial_sites.person is None:
        person, questions = settle_person(sites, scope.target)
        scope = replace(scope, person=person)
    elif guesses_person:
        scope = replace(scope, person=trial_sites.person)
    narrow_columns(sites, request, scope)  # removes the unwanted columns from `sites`, in place
    _refuse_lost_cells(sites, sites.names, _DECISIVE_SHARE)

    codes = CodeDeclarations(sites, scope)
    event, _ = split_level(match_leading_name(getattr(request, "event", None) or "", sites.names), sites.names)
    codes.declare_in_target(scope.target or event)
    proposal, checked, raised = _propose_and_check(sites, trial_sites, request, scope)
    if codes.declare_in_table(proposal.table, list(checked.values())):
        # The codes have distorted the columns' kinds and ranges, the link and the time grid.
        proposal, checked, raised = _propose_and_check(sites, trial_sites, request, scope)
    _refuse_lost_cells(sites, proposal.table.read_columns)
    counts = list(checked.values())
    proposal = replace(proposal, table=codes.add_real_values(proposal.table, counts))
    notices = [*proposal.notices, *codes.list_notices(proposal.table)]
    if guesses_person:
        notices += warn_of_identifier(proposal.table, sites)
    proposal = replace(proposal, notices=tuple(notices), model_codes=codes.list_model_codes(proposal.table))
    proposal = add_class_rows(add_typical_sizes(proposal, counts), counts)

    likely_persons = {question.answers[0].value for question in questions}
    about_values = [*codes.ask(), *ask_about_units(proposal.table, sites, checked)]
    questions += [*raised, *(question for question in about_values if question.column not in likely_persons)]
    target = proposal.table.target
    if not sites.list_orders(target) or sites.list_labels(target):  # an ordered factor declares its event
        questions += ask_about_event(proposal, scope)
    return proposal, checked, questions


def _propose_and_check(
    sites: Sites, trial_sites: TrialSites, request: ModelRequest, scope: Scope
) -> tuple[SchemaProposal, dict[str, Checked], Sequence[Question]]:
    """Return a proposal, each site's counts, and the request's own questions, which get their likelier answers."""
    try:
        proposal = request.propose_from_files(sites, scope)
    except OpenQuestions as stop:
        (question,) = stop.questions
        answered = apply_answer(request, scope, question.answers[0])
        proposal, checked, later = _propose_and_check(sites, trial_sites, *answered)
        return proposal, checked, [question, *later]
    proposal = complete_proposal(proposal, request, scope, sites.names)
    proposal = settle_labels(proposal, sites, trial_sites.uncoded_labels, scope.is_private)
    proposal = settle_outcome(proposal, sites)
    sites.declare_exact_codes(proposal.table)
    sources = zip(trial_sites.tables, sites.sources, strict=True)
    return proposal, {client: _check_site(client, source, proposal.table) for client, source in sources}, ()


def complete_proposal(
    proposal: SchemaProposal, request: ModelRequest, scope: Scope, names: Collection[str]
) -> SchemaProposal:
    """Add the criteria, the labels and the current method versions. `names` are all columns of the data."""
    if scope.task not in (None, proposal.table.task):
        raise RequestError("task", f"this kind of study reads {proposal.table.target!r} for a {proposal.table.task}")

    table = validate(Table, with_current_table(proposal.table.model_dump(mode="json"), scope.is_private), "[table]")
    if scope.include and not table.uses_sums:
        raise RequestError("include", f"the {table.model} model takes no criteria: choose another, or filter the files")
    table = with_criteria(table, scope.include or (), kept=table.include)  # those of an exposure or a validated model
    if scope.target is None and not request.names_outcome:
        # The target was only guessed, so counts and baseline tables must keep the rows in which it is missing.
        table = table.model_copy(update={"outcome_required": False})

    labelled_table = add_labels(table, scope, names)
    doubtful = merge_doubts(proposal.doubtful, describe_changed_units(table, labelled_table))
    return replace(proposal, table=without_unused_names(labelled_table), doubtful=doubtful)


def _check_site(client: str, source: Source, table: Table) -> Checked:
    """Return the counts of a site's file, split as `fedbucket run` will split it."""
    checked = check(source, table, holdout_key=public_holdout_key(client))
    refuse_flaws(filter(None, [checked.merged_identifiers]))
    return checked


def _refuse_lost_cells(sites: Sites, columns: Sequence[str], min_share: float = 0.0) -> None:
    refuse_flaws(flaw for detection in sites.detections for flaw in list_cell_flaws(detection, columns, min_share))


def _require_no_image_folders(sites: Sites) -> None:
    for file in sites.files:
        path = Path(file)
        if path.is_dir() and has_images(path):
            raise TaskError(f"{path}: expected tables, got images: add --images, or move them out of the folder")
