import json
from copy import deepcopy

import pytest

from fedbucket.protocol.errors import RetiredStudy
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.settings.drafts import complete_draft
from fedbucket.protocol.settings.retired import list_retired, require_current_methods, require_reusable

PRIVATE = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
EXACT = {"mechanism": "none"}
DOSE = {"kind": "numeric"}
RANGED = {"kind": "numeric", "range": [0, 10]}
TWO = {"kind": "category", "levels": ["no", "yes"]}
THREE = {"kind": "category", "levels": ["a", "b", "c"]}


def draft(privacy, rounds=25, **sections):
    clients = [{"id": name, "examples": 1000} for name in ("alder", "birch")]
    content = {"name": "orchard", "rounds": rounds, "round": {"quorum": 2, "deadline": 100}, "client": clients}
    return content | {"privacy": privacy} | sections


def table(model, dose=DOSE, outcome=TWO, **settings):
    task = "classification" if outcome["kind"] == "category" else "regression"
    return {"model": model, "task": task, "target": "outcome", "columns": {"dose": dose, "outcome": outcome}} | settings


def regression(privacy, family="binomial", **section):
    outcome = TWO if family == "binomial" else RANGED
    return draft(privacy, table=table("glm", outcome=outcome, glm={"family": family} | section))


def validation(privacy, outcome):
    return draft(privacy, 1, table=table("validation", outcome=outcome, validation={"column": "dose"}))


DRAFTS = {
    "additive": draft(PRIVATE, table=table("additive")),
    "additive-exact": draft(EXACT, table=table("additive", outcome=THREE)),
    "additive-ranged": draft(PRIVATE, table=table("additive", RANGED)),
    "classes": draft(PRIVATE, table=table("additive", outcome=THREE)),
    "statistics": draft(PRIVATE, 1, table=table("statistics")),
    "network": draft(EXACT, table=table("mlp", RANGED), train={"learning_rate": 0.1}),
    "glm": regression(PRIVATE),
    "glm-exact": regression(EXACT, site_effects="auto"),
    "glm-sites": regression(PRIVATE, site_effects="auto"),
    "glm-linear": regression(PRIVATE, "gaussian", site_effects="auto"),
    "glm-counts": regression(EXACT, "poisson"),
    "validation": validation(PRIVATE, RANGED),
    "validation-exact": validation(EXACT, RANGED),
    "task": draft(PRIVATE),
    "task-exact": draft(EXACT),
    "task-plain-mean": draft(EXACT, train={"moment_weights": False}),
    "task-median": draft(EXACT, strategy={"name": "median"}),
}


def stored(name, path=None, value=None):
    """Return the published settings of a draft, with one setting changed as an earlier release could have."""
    content = complete_draft(deepcopy(DRAFTS[name]), name)
    content.setdefault("train", {}).setdefault("learning_rate", 1.0)
    content = json.loads(validate(FederationSettings, content, name).to_bytes())
    if path is not None:
        *sections, setting = path.split(".")
        section = content
        for part in sections:
            section = section[part]
        section[setting] = value
    return FederationSettings.from_bytes(json.dumps(content).encode(), name)


@pytest.mark.parametrize("name", DRAFTS)
def test_a_draft_gets_no_retired_method(name):
    assert list_retired(stored(name)) == []


@pytest.mark.parametrize(
    ("name", "path", "value"),
    [
        ("additive", "table.method", 1),
        ("additive", "table.holdout", "divided"),
        ("additive", "table.holdout", "inputs"),
        ("additive", "table.skip_empty_lines", False),
        ("additive", "table.range_method", 1),
        ("additive", "table.rescale", True),
        ("classes", "table.solver", 1),
        ("statistics", "table.method", 1),
        ("network", "table.holdout", "inputs"),
        ("glm", "table.glm.version", 1),
        ("glm-sites", "table.glm.site_penalty", False),
        ("validation", "table.validation.version", 1),
        ("task", "strategy.tuning_version", 1),
        ("task-exact", "train.fedavg_version", 1),
        ("task-plain-mean", "train.shared_moments", True),
    ],
)
def test_an_old_value_is_retired_where_it_selects_an_old_method(name, path, value):
    assert [(method.path, method.value) for method in list_retired(stored(name, path, value))] == [(path, value)]


@pytest.mark.parametrize(
    ("name", "path", "value"),
    [
        ("additive", "table.solver", 1),
        ("additive-exact", "table.solver", 1),
        ("additive-exact", "table.range_method", 1),
        ("additive-ranged", "table.range_method", 1),
        ("statistics", "table.holdout", "divided"),
        ("network", "table.holdout", "divided"),
        ("network", "table.method", 1),
        ("network", "table.skip_empty_lines", False),
        ("glm", "table.glm.prior", "normal"),
        ("glm-linear", "table.glm.version", 6),
        ("additive-exact", "table.method", 2),
        ("task-median", "train.fedavg_version", 2),
        ("glm", "table.glm.site_penalty", False),
        ("glm-exact", "table.glm.site_penalty", False),
        ("glm-linear", "table.glm.site_penalty", False),
        ("validation-exact", "table.validation.version", 1),
        ("task-exact", "train.moment_weights", False),
        ("task-exact", "train.shared_moments", True),
        ("task-median", "train.fedavg_version", 1),
    ],
)
def test_an_old_value_is_not_retired_where_it_is_idle_or_a_choice(name, path, value):
    assert list_retired(stored(name, path, value)) == []


def test_the_error_names_the_method_and_the_release_that_runs_it():
    with pytest.raises(RetiredStudy, match=r"orchard .*table\.solver = 1.*fedbucket 0\.12\.0.*new study"):
        require_current_methods(stored("classes", "table.solver", 1))


@pytest.mark.parametrize(
    ("name", "path", "value"),
    [
        ("task-exact", "train.fedavg_version", 2),
        ("additive", "table.method", 2),
        ("statistics", "table.range_method", 1),
        ("glm", "table.range_method", 1),
        ("glm", "table.glm.version", 5),
        ("glm-linear", "table.glm.version", 2),
        ("glm-exact", "table.glm.version", 3),
        ("glm-counts", "table.glm.version", 4),
    ],
)
def test_a_second_version_is_refused_but_its_model_can_be_reused(name, path, value):
    settings = stored(name, path, value)
    with pytest.raises(RetiredStudy, match=rf"{path} = {value}\).*fedbucket 0\.13\.0"):
        require_current_methods(settings)
    require_reusable(settings)


def test_a_study_with_methods_of_both_releases_needs_the_earlier_one():
    settings = stored("classes", "table.solver", 1)
    settings = settings.model_copy(update={"table": settings.table.model_copy(update={"method": 2})})
    assert len(list_retired(settings)) == 2
    with pytest.raises(RetiredStudy, match=r"fedbucket 0\.12\.0"):
        require_reusable(settings)
