"""The settings of a consortium's study: from a draft federation.toml or an earlier study, and the member list."""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from fedbucket.learners.kinds import request_named
from fedbucket.learners.proposals.defaults import (
    ADDITIONS,
    FEWEST_MASKED,
    TARGET_SETTINGS,
    choose_epsilon,
    choose_methods,
)
from fedbucket.learners.proposals.labels import add_labels
from fedbucket.learners.proposals.prediction import DEFAULT_MODEL
from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.learners.proposals.schema import change_model
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.offers import Offer, select_offers
from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.masking.numbers import noises
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table, check_identifier, validate
from fedbucket.protocol.settings.optional_masks import are_masks_optional, find_fallback_quorum, warn_of_dropped_masks
from fedbucket.protocol.settings.reading import apply_change
from fedbucket.protocol.settings.sampling import drop_calibration
from fedbucket.protocol.settings.tables.models import MODELS, REGRESSIONS, REPORTS, SUM_MODELS
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.rows.inclusion import parse_criteria

_ABSENT_SHARE = 0.2  # of a masked roster may be absent by default: more would mean much more noise in the sum
_DERIVED = {
    "name": "--name",
    "study.members_sha256": "`fedbucket admit`",
    "study.task_sha256": "--task",
    "study.table": "--table",
}
_NO_MASKS = "secure aggregation is not possible: "
_TRAINING_ONLY = ("train", "strategy", "stop", "metrics")


@dataclass(frozen=True)
class StudyRequest:
    """What the parent asks for, besides the draft or the earlier study.

    Attributes:
        name: the study's, without its consortium; None takes the draft's.
        changes: settings by path, such as {"privacy.epsilon": 2, "client.lyon.examples": 900}.
        without, including: members to leave out, and members to bring back that the earlier study left out.
        masked: whether to use secure aggregation; None uses it where possible, or as the earlier study did.
        task_sha256: of a custom task; None keeps that of the draft or the earlier study.
        analysis: another kind of study to propose on the same columns. `changes` override what it proposes.
        scope: the outcome, criteria and labels of that analysis. Whether it is private follows from the settings.
        table: the name of the offered table; "" for none, and None keeps that of the draft or the earlier study.
        event_rate: the expected share of rows with the outcome. Only the forecast reads it.
        task, init: the task that computes or checks the initial weights, and a file of such weights.
    """

    name: str | None = None
    purpose: str | None = None
    changes: Mapping[str, Any] = field(default_factory=dict)
    without: Collection[str] = ()
    including: Collection[str] = ()
    masked: bool | None = None
    task_sha256: str | None = None
    analysis: ModelRequest | None = None
    scope: Scope = field(default_factory=Scope)
    table: str | None = None
    event_rate: float | None = None
    task: Path | None = None
    init: Path | None = None

    def choose_table(self, base: Mapping[str, Any]) -> str | None:
        """Return the name of the table that the study asks for, given its draft or the earlier study."""
        study = base.get("study")
        inherited = study.get("table") if isinstance(study, dict) else None
        return (inherited if self.table is None else self.table) or None


@dataclass(frozen=True)
class StudyPlan:
    """A study's settings, and notes on what was chosen for the parent."""

    settings: FederationSettings
    notes: tuple[str, ...] = ()
    notices: tuple[Notice, ...] = ()


def plan_first_study(
    draft: Mapping[str, Any], source: str, members: Members, request: StudyRequest, offers: Sequence[Offer] = ()
) -> StudyPlan:
    """Return the study of a federation.toml's content, whose roster gives way to the members; raises SettingsError."""
    listed = draft.get("client")
    if isinstance(listed, list):
        given = {each.get("id"): each for each in listed if isinstance(each, dict)}
    else:
        given = {}
    roster = {
        client: entry | {"validation_examples": given.get(client, {}).get("validation_examples")}
        for client, entry in _roster(members, request).items()
    }
    content = _requested(draft, source, members, roster, request, offers)
    has_masks = "secure_aggregation" in content
    is_optional = are_masks_optional(draft, request.changes)
    is_chosen = has_masks and not is_optional
    if "round.quorum" in request.changes:
        fallback = None
    else:
        fallback = find_fallback_quorum(draft)
    keeps_quorum = is_chosen or (has_masks and fallback is None)
    wanted = fallback or content["round"].get("quorum")
    asked = _asked(content)
    if "round.quorum" in request.changes or not isinstance(wanted, int | None):
        masked_quorums = open_quorums = [wanted]
    elif _needs_all_clients(content) and not (wanted and wanted < len(given)):
        masked_quorums = open_quorums = [asked]
    else:
        open_quorums = [min(wanted or asked, asked)]
        if keeps_quorum:
            least = open_quorums[0]
        else:
            least = max(open_quorums[0], asked - max(1, int(_ABSENT_SHARE * asked)))
        masked_quorums = list(range(least, asked + 1))
    is_required = request.masked or (is_chosen and request.masked is None)
    plan = _choose(content, source, masked_quorums if request.masked is not False else [], open_quorums, is_required)
    if is_optional and request.masked is None:
        plan = _noting_dropped_masks(plan)
    return _drop_unaffordable(plan, content, request)


def _drop_unaffordable(plan: StudyPlan, content: Mapping[str, Any], request: StudyRequest) -> StudyPlan:
    """Return the plan without a default of its kind that its roster and budget cannot afford."""
    kind = request_named(_find_sum_model(content))
    fallback = kind.drop_unaffordable(plan.settings, content.get("table", {}), request.event_rate)
    if fallback is None:
        return plan
    table, notice = fallback
    changed = json.loads(plan.settings.to_bytes()) | {"table": table.model_dump(mode="json")}
    return StudyPlan(validate(FederationSettings, changed, plan.settings.name), plan.notes, (*plan.notices, notice))


def _noting_dropped_masks(plan: StudyPlan) -> StudyPlan:
    """Return the plan of a draft that proposed masks. If they are off, a notice replaces the note on why."""
    if plan.settings.secure_aggregation is not None:
        return plan
    reasons = [note.removeprefix(_NO_MASKS) for note in plan.notes if note.startswith(_NO_MASKS)]
    notes = tuple(note for note in plan.notes if not note.startswith(_NO_MASKS))
    return StudyPlan(plan.settings, notes, (warn_of_dropped_masks(reasons, plan.settings.guarantee is not None),))


def plan_next_study(
    earlier: FederationSettings,
    earlier_members: Members,
    members: Members,
    request: StudyRequest,
    offers: Sequence[Offer] = (),
) -> StudyPlan:
    """Return a study like an earlier one, with the members admitted since and their grown tables.

    Members that the earlier study left out stay out. Check the result with `list_weakenings`.
    """
    source = f"the study derived from {earlier.name}"
    left_out = earlier_members.signing_keys.keys() - {*earlier.roster, *request.including}
    roster = {client: entry for client, entry in _roster(members, request).items() if client not in left_out}
    base = json.loads(earlier.to_bytes())
    is_same_table = request.choose_table(base) == base.get("study", {}).get("table")
    for client, entry in roster.items():
        if is_same_table and (before := earlier.entry(client)) is not None:
            entry["examples"] = max(entry["examples"] or 0, before.examples)
            entry["validation_examples"] = before.validation_examples
    if earlier.uses_sums:
        base["table"].pop("holdout", None)  # a new study does not inherit an outdated rule
    content = _requested(base, source, members, roster, request, offers)
    asked = _asked(content)
    was_masked = earlier.secure_aggregation is not None
    if "round.quorum" in request.changes:
        masked_quorums = open_quorums = [content["round"]["quorum"]]
    elif _needs_all_clients(content):
        masked_quorums = open_quorums = [asked]
    else:
        open_quorums = [min(earlier.round.quorum, asked)]
        if was_masked:
            masked_quorums = _closest_quorums(content, source, earlier)
        else:
            masked_quorums = [*range(1, asked + 1)][-2:]
    is_asked_for = any(name.startswith("secure_aggregation") for name in request.changes)
    is_required = request.masked or (is_asked_for and request.masked is None)
    is_tried = is_required or (was_masked and request.masked is None)
    plan = _choose(content, source, masked_quorums if is_tried else [], open_quorums, is_required)
    return _drop_unaffordable(plan, content, request)


def _roster(members: Members, request: StudyRequest) -> dict[str, dict[str, Any]]:
    strangers = sorted({*request.without, *request.including} - members.signing_keys.keys())
    if strangers:
        known = ", ".join(members.signing_keys) or "none"
        raise SettingsError(members.consortium, [f"{', '.join(strangers)}: not a member; the members are {known}"])
    return {
        member.id: {"id": member.id, "examples": member.examples, "inbox": member.inbox}
        for member in members.members
        if member.id not in request.without
    }


def _requested(
    base: Mapping[str, Any],
    source: str,
    members: Members,
    roster: dict[str, dict[str, Any]],
    request: StudyRequest,
    offers: Sequence[Offer],
) -> dict[str, Any]:
    """Return the content of the study's settings, before its quorum and secure aggregation are chosen."""
    if not roster:
        raise SettingsError(members.consortium, ["no member is left for this study: add some with `fedbucket admit`"])
    problems = list(_refuse_changes(request.changes, roster))
    if problems:
        raise SettingsError("--set", problems)
    content = deepcopy(dict(base)) | {"client": deepcopy(roster)}
    drop_calibration(content)  # it depends on the roster and the quorum
    changes = {**_propose_analysis(content, source, request), **request.changes}
    if request.analysis is not None or changes.get("table.model") in REPORTS:
        content = _without_training(content, changes["table.model"])
    for path, value in (changes | _identify_study(base, members, request)).items():
        apply_change(content, path, deepcopy(value), source)
    content["study"].pop("table", None)
    table = request.choose_table(base)
    if table:
        content["study"]["table"] = table
        _declare_offered_sizes(content, table, offers, request)
    _complete_table(content, changes)
    _choose_epsilon(content, base, request)
    _drop_unused(content, request)
    if not isinstance(content.setdefault("round", {}), dict):
        raise SettingsError(source, ["round: expected a section with quorum and deadline"])
    if not content["study"].get("purpose"):
        raise SettingsError("--purpose", ["is missing: say why the study is run, for the people who approve it"])
    if "round.sample" not in request.changes and isinstance(sample := content["round"].get("sample"), int):
        content["round"]["sample"] = min(sample, len(roster))
    return content | {"client": list(content["client"].values())}


def _declare_offered_sizes(content: dict[str, Any], table: str, offers: Sequence[Offer], request: StudyRequest) -> None:
    """Give each client the size of its offer, unless one is set; raises SettingsError for those without either."""
    offered = select_offers(offers, table)
    privacy = content.get("privacy")
    counts_persons = isinstance(privacy, dict) and privacy.get("unit") == "person"
    unset = [client for client in content["client"] if f"client.{client}.examples" not in request.changes]
    missing = [client for client in unset if client not in offered]
    if missing:
        others = sorted({offer.table for offer in offers} - {table})
        problem = (
            f"{table!r} is not offered by {', '.join(missing)}. Each runs `fedbucket offer client.toml --table {table} "
            f"--data PATH`" + (", or you leave it out with --without" if offered else "")
        )
        raise SettingsError("--table", [problem + (f". Also offered: {', '.join(others)}" if others else "")])
    for client in unset:
        offer = offered[client]
        content["client"][client]["examples"] = offer.persons if counts_persons and offer.persons else offer.examples


def _identify_study(base: Mapping[str, Any], members: Members, request: StudyRequest) -> dict[str, str]:
    """Return the study's name and the settings of its `[study]` section, by path."""
    name = (request.name or str(base.get("name", ""))).removeprefix(f"{members.consortium}.")
    check_identifier(name)
    settings = {
        "name": keys.study_name(members.consortium, name),
        "study.members_sha256": members.sha256,
        "study.purpose": request.purpose,
        "study.coordinator": None if "study.coordinator" in request.changes else members.coordinator,
        "study.task_sha256": request.task_sha256,
    }
    return {path: value for path, value in settings.items() if value}


def _propose_analysis(content: Mapping[str, Any], source: str, request: StudyRequest) -> dict[str, Any]:
    """Return the settings that the request's `analysis` proposes on the schema in `content`, by path."""
    if request.analysis is None:
        return {}
    if "table" not in content:
        raise SettingsError(source, ["table: is missing: this kind of study needs the agreed columns"])
    changed = deepcopy(dict(content))
    for path, value in request.changes.items():
        if path.startswith(("privacy", "table.columns.")):  # the proposal depends on these
            apply_change(changed, path, deepcopy(value), source)
    schema = validate(Table, changed["table"], f"{source}: [table]")
    scope = replace(request.scope.matched_with(schema.columns), is_private=_is_private(changed.get("privacy")))
    if scope.include is not None:
        schema = schema.model_copy(update={"include": parse_criteria(schema, scope.include)})
    request.analysis.check(scope)
    table = add_labels(request.analysis.propose_from_schema(schema, scope), scope, schema.columns)
    rounds = request.analysis.count_rounds(table, scope.is_private)
    return {"table": table.model_dump(mode="json"), "table.model": table.model, "rounds": rounds}


def _without_training(content: Mapping[str, Any], model: Any) -> dict[str, Any]:
    """Return some settings without those that only training, or another model than this one, has."""
    kept = {name: value for name, value in content.items() if name not in _TRAINING_ONLY}
    privacy = kept.get("privacy")
    if model in SUM_MODELS and isinstance(privacy, dict) and privacy.get("mechanism") == "ornstein-uhlenbeck":
        kept["privacy"] = privacy | {"sampling_probability": None}
    if model in REPORTS:
        kept["rounds"] = 1
        if isinstance(kept.get("table"), dict):
            kept["table"] = change_model(kept["table"], model)
    return kept


def _complete_table(content: dict[str, Any], changes: Mapping[str, Any]) -> None:
    """Give a table model that is fitted from sums today's defaults, and those of its own kind."""
    if _find_sum_model(content) is None:
        return
    table = content["table"]
    methods = choose_methods(table["model"], table.get("version", 1))
    if "holdout" not in methods and "table.holdout" not in changes:
        table.pop("holdout", None)
    table.update(methods | table)  # a draft may name earlier ones, for members of 0.2.0
    if isinstance(by := changes.get("table.baseline.by"), str):
        table["baseline"]["by"] = match_name(by, table.get("columns", ()))
    examples = {client: entry["examples"] for client, entry in content["client"].items()}
    request_named(table["model"]).complete_draft(content, examples, changes)


def _drop_unused(content: dict[str, Any], request: StudyRequest) -> None:
    """Remove what a study has inherited from another kind, and cannot use."""
    table = content.get("table")
    if not isinstance(table, dict):
        return
    asks_for_masks = request.masked or any(path.startswith("secure_aggregation") for path in request.changes)
    if table.get("per_site") is True and not asks_for_masks:
        content.pop("secure_aggregation", None)
    model = _find_sum_model(content)
    for name in ADDITIONS:
        if model != DEFAULT_MODEL and f"table.{name}" not in request.changes:
            table.pop(name, None)
    for name in TARGET_SETTINGS:
        is_read = model == DEFAULT_MODEL or (name == "never_negative" and model not in (*REPORTS, *REGRESSIONS))
        is_outdated = "table.target" in request.changes and name != "solver"
        if (is_outdated or not is_read) and f"table.{name}" not in request.changes:
            table.pop(name, None)
    if "table.target" in request.changes and "table.event_first" not in request.changes:
        table.pop("event_first", None)
    # Members of 0.2.0 cannot read the setting. A study that needs 0.3.0 anyway keeps it for the counts derived from it.
    is_useful = model is not None and (MODELS[model].is_descriptive or table.get("holdout") == "secret")
    if "table.outcome_required" not in request.changes and ("table.target" in request.changes or not is_useful):
        table.pop("outcome_required", None)


def _find_sum_model(content: Mapping[str, Any]) -> str | None:
    table = content.get("table")
    if isinstance(table, dict) and table.get("model") in SUM_MODELS:
        return table["model"]
    return None


def _needs_all_clients(content: Mapping[str, Any]) -> bool:
    return request_named(_find_sum_model(content)).needs_all_clients(content)


def _is_private(privacy: Any) -> bool:
    return isinstance(privacy, dict) and privacy.get("mechanism") != "none"


def _choose_epsilon(content: dict[str, Any], base: Mapping[str, Any], request: StudyRequest) -> None:
    """Give a study that becomes another kind that kind's ε, unless the user has set one."""
    model = _find_sum_model(content)
    privacy = content.get("privacy")
    is_other_kind = request.analysis is not None or request.changes.get("table.model") in REPORTS
    if model is None or not is_other_kind or request.changes.keys() & {"privacy", "privacy.epsilon"}:
        return
    if isinstance(privacy, dict) and isinstance(privacy.get("epsilon"), int | float):
        source_model = (base.get("table") or {}).get("model")
        privacy["epsilon"] = choose_epsilon(model, source_model, privacy["epsilon"])


def _refuse_changes(changes: Mapping[str, Any], roster: Collection[str]) -> Iterator[str]:
    for path in changes:
        section, *rest = path.split(".")
        if path in _DERIVED:
            yield f"{path}: cannot be set: it follows from {_DERIVED[path]}"
        elif path == "study":
            yield "study: expected one of its settings, such as study.wait"
        elif section == "client" and (len(rest) != 2 or rest[0] not in roster or not rest[1].endswith("examples")):
            yield f"{path}: expected client.ID.examples or client.ID.validation_examples, of {', '.join(roster)}"


def _asked(content: Mapping[str, Any]) -> int:
    sample = content["round"].get("sample")
    if isinstance(sample, int) and 0 < sample < len(content["client"]):
        return sample
    return len(content["client"])


def _with_quorum(content: Mapping[str, Any], source: str, quorum: Any, *, masked: bool) -> FederationSettings:
    secure = content.get("secure_aggregation", {}) if masked else None
    changed = {"round": content["round"] | {"quorum": quorum}, "secure_aggregation": secure}
    return validate(FederationSettings, {**content, **changed}, source)


def _closest_quorums(content: Mapping[str, Any], source: str, earlier: FederationSettings) -> list[int]:
    """Return the quorum for a masked roster that keeps the protection of the earlier study best.

    With h honest clients in any readable sum, each adds 1/h of the noise. So if they share it, a larger h
    raises the ε that remains if secure aggregation fails. Otherwise a smaller h hides an update among fewer others.
    """
    asked = _asked(content)
    ranks = {}
    if (len(content["client"]), asked) == (len(earlier.client), earlier.asked):
        return list(range(earlier.round.quorum, asked + 1))
    for quorum in range(asked // 2 + 1, asked + 1):
        try:
            settings = _with_quorum(content, source, quorum, masked=True)
        except SettingsError:
            continue
        gain = noises(settings) - noises(earlier)
        ranks[quorum] = (gain > 0 if settings.shares_noise else gain < 0, abs(gain), quorum)
    return [min(ranks, key=ranks.__getitem__, default=asked)]


def _choose(
    content: Mapping[str, Any], source: str, masked_quorums: list[Any], open_quorums: list[Any], is_required: bool
) -> StudyPlan:
    """Return the study with the first quorum that allows secure aggregation, or else without it."""
    refusal = None
    for quorum in masked_quorums:
        try:
            return _noting_quorum(content, _with_quorum(content, source, quorum, masked=True))
        except SettingsError as error:
            refusal = error
    is_too_small = len(content["client"]) < FEWEST_MASKED
    if refusal is not None and is_required and not is_too_small:
        raise refusal
    plan = _noting_quorum(content, _with_quorum(content, source, open_quorums[0], masked=False))
    if refusal is None:
        return plan
    if is_required:
        problem = (
            f"secure aggregation needs at least three members, and this study has {len(content['client'])}: "
            "include more, or start it with --no-secure-aggregation"
        )
        raise SettingsError(source, [problem]) from refusal
    if is_too_small:
        reason = "it needs at least 3 clients"
    else:
        reason = "; ".join(refusal.problems)
    return StudyPlan(plan.settings, (*plan.notes, _NO_MASKS + reason))


def _noting_quorum(content: Mapping[str, Any], settings: FederationSettings) -> StudyPlan:
    wanted = content["round"].get("quorum")
    if wanted in (None, settings.round.quorum):
        return StudyPlan(settings)
    if len(settings.client) == 1:
        clients = "1 client"
    else:
        clients = f"{len(settings.client)} clients"
    reason = clients + (" with secure aggregation" if settings.secure_aggregation else "")
    return StudyPlan(settings, (f"round.quorum is {settings.round.quorum} instead of {wanted}, to suit {reason}",))
