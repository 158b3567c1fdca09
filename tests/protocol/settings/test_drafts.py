"""A draft gets today's methods and automatic rates, and may name no retired method."""

import json
import re
from copy import deepcopy

import pytest
import tomlkit

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings, flatten_settings, parse_draft, read_federation, validate
from fedbucket.protocol.settings.current_methods import METHOD_SETTINGS
from fedbucket.protocol.settings.drafts import as_draft
from fedbucket.protocol.settings.reading import apply_change
from fedbucket.protocol.settings.retired import list_retired

EXACT = {"mechanism": "none"}
PRIVATE = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
DP_SGD = PRIVATE | {"mechanism": "dp-sgd", "sampling_probability": 0.1}
NUMBER = {"kind": "numeric"}
RANGED = NUMBER | {"range": [0, 9]}
READING = {"table.version": 2, "table.skip_empty_lines": True}
SUMS = READING | {"table.method": 2}
FEDAVG = {"train.moment_weights": True, "train.fedavg_version": 3}


def draft(privacy, **sections):
    roster = [{"id": site, "examples": 500} for site in "abc"]
    head = {"name": "study", "rounds": 25, "round": {"quorum": 3, "deadline": "2h"}}
    return deepcopy(head | {"privacy": privacy, "client": roster} | sections)


def table(model, classes=2, dose=NUMBER, **settings):
    target = {"kind": "category", "levels": list("xyz"[:classes])} if classes else RANGED
    task = "classification" if classes else "regression"
    return {"model": model, "task": task, "target": "y", "columns": {"y": target, "dose": dose}} | settings


def parse(content):
    return parse_draft(tomlkit.dumps(content), "federation.toml")


def publish(content):
    return flatten_settings(json.loads(parse(content).to_bytes()))


BINOMIAL = {"family": "binomial", "site_effects": "auto"}
SURVIVAL = {"time": "dose", "event": "y", "grid": [1, 2], "inputs": []}
METHODS = {
    "additive": (
        draft(PRIVATE, table=table("additive")),
        SUMS | {"table.method": 3, "table.holdout": "secret", "table.range_method": 2},
    ),
    "classes": (
        draft(PRIVATE, table=table("additive", 3, RANGED)),
        SUMS | {"table.method": 3, "table.holdout": "secret", "table.solver": 2},
    ),
    "exact classes": (draft(EXACT, table=table("additive", 3)), SUMS | {"table.holdout": "secret"}),
    "odds": (
        draft(PRIVATE, table=table("glm", glm=BINOMIAL)),
        SUMS
        | {
            "table.range_method": 2,
            "table.glm.version": 6,
            "table.glm.prior": "cauchy",
            "table.glm.site_penalty": True,
        },
    ),
    "slope": (
        draft(PRIVATE, table=table("glm", 0, NUMBER | {"centre": 0, "scale": 1}, glm={"family": "gaussian"})),
        SUMS | {"table.glm.version": 3, "table.glm.prior": "cauchy"},
    ),
    "exact odds": (draft(EXACT, table=table("glm", glm=BINOMIAL)), SUMS | {"table.glm.version": 4}),
    "curves": (
        draft(PRIVATE, rounds=1, table=table("survival", survival=SURVIVAL)),
        SUMS | {"table.survival.version": 2},
    ),
    "statistics": (draft(PRIVATE, rounds=1, table=table("statistics")), SUMS | {"table.range_method": 2}),
    "counts": (draft(PRIVATE, rounds=1, table=table("counts")), SUMS),
    "errors": (
        draft(PRIVATE, rounds=1, table=table("validation", 0, validation={"column": "dose"})),
        SUMS | {"table.validation.version": 2},
    ),
    "network": (draft(PRIVATE, table=table("mlp", dose=RANGED)), READING | {"strategy.tuning_version": 2}),
    "adam": (draft(EXACT, train={"optimizer": "adam", "learning_rate": 0.03}), FEDAVG),
    "plain mean": (draft(EXACT, train={"optimizer": "adam", "learning_rate": 0.03, "moment_weights": False}), {}),
    "sgd": (draft(EXACT, train={"learning_rate": 0.5}), {}),
    "private adam": (draft(DP_SGD, train={"optimizer": "adam", "learning_rate": 0.03}), {}),
    "finished weights": (draft(EXACT, trainer="external"), {}),
}


@pytest.mark.parametrize(("content", "expected"), METHODS.values(), ids=METHODS)
def test_an_omitted_version_is_todays(content, expected):
    assert {path: value for path, value in publish(content).items() if path in METHOD_SETTINGS} == expected
    assert list_retired(parse(content)) == []


@pytest.mark.parametrize(("content", "_"), METHODS.values(), ids=METHODS)
def test_a_published_study_as_a_draft_is_the_same_study(content, _):
    settings = parse(content)
    assert parse(without_nulls(as_draft(settings))).sha256 == settings.sha256


def without_nulls(value):
    if isinstance(value, dict):
        return {name: without_nulls(part) for name, part in value.items() if part is not None}
    return [without_nulls(part) for part in value] if isinstance(value, list) else value


def test_a_retired_study_as_a_draft_gets_todays_method_and_its_rounds():
    content = draft(PRIVATE, rounds=10, table=table("glm", version=2, glm={"family": "binomial"}))
    stored = validate(FederationSettings, content, "federation.json")
    assert list_retired(stored)
    derived = parse(without_nulls(as_draft(stored)))
    assert list_retired(derived) == []
    assert derived.rounds == 25


ADAMW = {"train.optimizer": "adamw", "train.learning_rate": 0.0025, "train.auto_rates": True}
ONE_STEP = {"train.learning_rate": 1.0, "strategy.name": "fedadam", "strategy.learning_rate": 0.015}
RATES = {
    "no section": (draft(EXACT), ADAMW | FEDAVG | {"train.local_epochs": 2, "train.batch_size": 32}),
    "own epochs": (draft(EXACT, train={"local_epochs": 5}), ADAMW | {"train.local_epochs": 5}),
    "named optimizer": (draft(EXACT, train={"optimizer": "adamw"}), ADAMW | {"train.local_epochs": 1}),
    "script": (draft(EXACT, trainer="external", train={"exact_updates": "local-epochs"}), ADAMW | FEDAVG),
    "literal": (draft(EXACT, train={"optimizer": "adamw", "learning_rate": 0.0025}), {"train.auto_rates": None}),
    "private": (draft(PRIVATE), ONE_STEP | {"strategy.self_tuning": True, "strategy.tuning_version": 2}),
    "few rounds": (draft(PRIVATE, rounds=5), ONE_STEP | {"strategy.self_tuning": None}),
    "own clip norm": (draft(PRIVATE | {"clip_norm": 2.0}), ONE_STEP | {"strategy.self_tuning": None}),
    "exact steps": (draft(EXACT, strategy={"name": "fedadam"}), ONE_STEP | {"train.optimizer": "sgd"}),
    "table": (draft(EXACT, table=table("linear", 0, RANGED)), {"train.learning_rate": 0.75, "strategy.momentum": 0.7}),
}


@pytest.mark.parametrize(("content", "expected"), RATES.values(), ids=RATES)
def test_an_omitted_rate_is_automatic(content, expected):
    published = publish(content)
    assert {path: published.get(path) for path in expected} == expected


@pytest.mark.parametrize(
    "content",
    [
        draft(EXACT, train={"optimizer": "sgd"}),
        draft(EXACT, train={"optimizer": "adam"}),
        draft(EXACT, train={"optimizer": "adamw", "auto_rates": False}),
        draft(EXACT, trainer="external", train={"exact_updates": "local-epochs", "optimizer": "sgd"}),
        draft(EXACT, train={"local_epochs": 3}, strategy={"name": "fedadam"}),
        draft(DP_SGD),
        draft(PRIVATE | {"unit": "client"}),
        draft(PRIVATE, strategy={"name": "fedavg"}),
    ],
)
def test_a_rate_is_required_where_none_is_automatic(content):
    with pytest.raises(SettingsError, match=r"train\.learning_rate: is missing: set one"):
        parse(content)


@pytest.mark.parametrize(
    ("kind", "path", "value"),
    [
        ("adam", "train.fedavg_version", 1),
        ("adam", "train.shared_moments", True),
        ("additive", "table.version", 1),
        ("additive", "table.method", 1),
        ("additive", "table.holdout", "divided"),
        ("additive", "table.skip_empty_lines", False),
        ("additive", "table.range_method", 1),
        ("additive", "table.rescale", True),
        ("network", "table.holdout", "inputs"),
        ("network", "strategy.tuning_version", 1),
        ("classes", "table.solver", 1),
        ("odds", "table.glm.version", 1),
        ("odds", "table.glm.site_penalty", False),
        ("curves", "table.survival.version", 1),
        ("errors", "table.validation.version", 1),
    ],
)
def test_a_retired_method_is_refused_with_its_line(kind, path, value):
    content = deepcopy(METHODS[kind][0])
    apply_change(content, path, value, "the test")
    section, _, name = path.rpartition(".")
    with pytest.raises(
        SettingsError, match=re.escape(f"delete the line `{name} = {json.dumps(value)}` in [{section}]")
    ):
        parse(content)


def test_a_network_may_name_its_own_holdout():
    content = draft(PRIVATE, table=table("mlp", dose=RANGED, holdout="divided"))
    assert parse(content).sha256 == parse(METHODS["network"][0]).sha256


def test_the_format_line_is_optional_and_not_published():
    assert parse({"format": 2} | draft(EXACT)).sha256 == parse(draft(EXACT)).sha256
    with pytest.raises(SettingsError, match="reads format 2, got 3: upgrade"):
        parse({"format": 3} | draft(EXACT))


@pytest.mark.parametrize("value", [3, "text", [1], {"a": 1}])
@pytest.mark.parametrize(
    "path",
    [
        *("table", "table.model", "table.task", "table.target", "table.glm", "table.glm.family", "table.columns"),
        *("train", "train.optimizer", "strategy", "strategy.name", "privacy", "privacy.mechanism", "trainer"),
    ],
)
@pytest.mark.parametrize("kind", ["odds", "network"])
def test_a_value_of_the_wrong_type_is_reported(kind, path, value):
    content = deepcopy(METHODS[kind][0])
    apply_change(content, path, value, "the test")
    with pytest.raises(SettingsError):
        parse(content)


def test_changes_apply_before_the_defaults(tmp_path):
    file = tmp_path / "federation.toml"
    file.write_text(tomlkit.dumps(METHODS["odds"][0]))
    assert read_federation(file, {"privacy.mechanism": "none"}).sha256 == parse(METHODS["exact odds"][0]).sha256


@pytest.mark.parametrize(
    ("changes", "is_that_study"),
    [({}, True), ({"train.moment_weights": True}, False), ({"rounds": 26}, False), ({"train.seed": 1}, False)],
)
def test_a_draft_keeps_only_the_methods_of_its_own_started_study(tmp_path, changes, is_that_study):
    content, _ = METHODS["adam"]
    file = tmp_path / "federation.toml"
    file.write_text(tomlkit.dumps(content))
    started = validate(FederationSettings, content, "federation.json")
    settings = read_federation(file, changes, started)
    assert (settings.sha256 == started.sha256) == is_that_study
    assert settings.train.moment_weights != is_that_study
