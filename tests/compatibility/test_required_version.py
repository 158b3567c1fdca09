"""`required_version` finds the oldest release that can read a study's settings. The release's code confirms it."""

import json
from collections import ChainMap
from itertools import combinations_with_replacement
from pathlib import Path

import pytest

import fedbucket
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.settings.releases import parse_version, read_schemas, required_version
from tests.compatibility.make_fixtures import RELEASE, extract_release
from tests.compatibility.released_code import run_released
from tests.support.studies.member_folders import PRIVACY, TABLE

READER = """
import json, sys
from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.settings import FederationSettings
for text in json.load(sys.stdin):
    try:
        print(bool(FederationSettings.from_bytes(text.encode(), "")))
    except InvalidDocument:
        print(False)
"""
BASE = {
    "name": "grove.study",
    "rounds": 1,
    "round": {"quorum": 3, "deadline": 60},
    "train": {"learning_rate": 1.0},
    "privacy": PRIVACY,
    "table": TABLE,
    "study": {"purpose": "Why?", "members_sha256": "1" * 64},
    "client": [{"id": name, "examples": 400} for name in "abc"],
}


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return extract_release(tmp_path_factory.mktemp("released"))


def settings_with(**sections):
    return validate(FederationSettings, BASE | sections, "test")


def test_every_study_needs_at_least_the_last_release():
    assert list(read_schemas()) == [RELEASE]
    assert required_version(settings_with()) == RELEASE


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_the_table_of_an_embedded_model_counts_too():
    plain = settings_with()
    later = plain.table.model_copy(update={"method": 99})
    assert required_version(plain, embedded_tables=[later]) == fedbucket.__version__


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize(
    ("section", "change"),
    [
        ("table", {"method": 99}),
        ("privacy", {"mechanism": "later"}),
        ("privacy", {"delta": 1.0}),
        ("study", {"wait": 0}),
    ],
)
def test_unknown_value_needs_the_current_version(section, change):
    """No release accepts these values. They stand for future ones, and `model_copy` sets them without validation."""
    plain = settings_with()
    later = plain.model_copy(update={section: getattr(plain, section).model_copy(update=change)})
    assert required_version(later) == fedbucket.__version__


def test_versions_are_compared_by_their_numbers():
    assert parse_version("0.9.0") < parse_version("0.10.0") == parse_version("0.10.0rc1")


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_a_limit_in_pydantics_own_spelling_counts():
    plain = settings_with()
    later = plain.model_copy(update={"round": plain.round.model_copy(update={"deadline": 0})})
    assert required_version(later) == fedbucket.__version__


@pytest.mark.lengthy
def test_a_release_has_its_schema_and_this_version_is_later(released):
    assert run_released(released, "-c", "import fedbucket; print(fedbucket.__version__)").strip() == RELEASE
    script = Path(__file__).with_name("released_schema.py")
    printed_schema = json.loads(run_released(released, script))
    assert printed_schema == read_schemas()[RELEASE]
    assert parse_version(fedbucket.__version__) > parse_version(RELEASE)


def list_features():
    """Return the features to combine. Each is a pair of changes to `BASE`: for [table], and for the other sections.

    None as the first item removes [table].
    """
    table_fields = FederationSettings.model_json_schema()["$defs"]["Table"]["properties"]
    sections = {"glm": {"family": "binomial"}, "survival": {"time": "days"}, "validation": {"column": "days"}}
    tables = []
    for name, field in table_fields.items():
        tables += [{name: value} for value in field.get("enum", ())]
    for model, section in sections.items():
        tables.append({"model": model, model: section})  # such a model has a section of its own name
    tables += [{"person": "id"}, {"per_site": True}, {"task": "regression", "target": "days"}, None]
    tables += [{"typical_sizes": {"days": 10}}, {"made_up": True}]
    tables.append({"columns": TABLE["columns"] | {"days": {"kind": "numeric", "level_labels": {"0": "none"}}}})
    dp_sgd = {"mechanism": "dp-sgd", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0, "sampling_probability": 0.1}
    privacies = [{"mechanism": "none"}, dp_sgd, *(PRIVACY | {"unit": unit} for unit in ("client", "person"))]
    uniform = {"name": "fedavg", "weights": "uniform"}
    others = [
        *({"privacy": privacy} for privacy in privacies),
        *({"strategy": {"name": name}} for name in ("median", "fedavgm")),
        {"secure_aggregation": {"colluding": 1}},
        {"secure_aggregation": {"colluding": 1}, "strategy": uniform},
        {"round": {"quorum": 2, "deadline": 60, "sample": 2}},
        {"round": {"quorum": 2, "deadline": 60, "max_update_norm": 1.0}},
        {"metrics": {"share": "open"}},
        {"stop": {"tolerance": 0.1}},
        {"rounds": 5},
        {"strategy": {"name": "fedadam", "learning_rate": 0.01, "weight_decay": 0.1}},
    ]
    fedavg = {"learning_rate": 1.0, "optimizer": "adamw", "moment_weights": True}
    exact = {"privacy": {"mechanism": "none"}}
    newer_methods = [(None, exact | {"train": fedavg | {"fedavg_version": version}}) for version in (1, 2, 3)]
    custom_loop = (None, {"trainer": "external"})
    table_features = [(table, {}) for table in tables]
    other_features = [({}, other) for other in others]
    return [custom_loop, *newer_methods, *table_features, *other_features]


def list_combinations():
    """Yield the valid settings among all combinations of up to three features."""
    columns = TABLE["columns"] | {"days": {"kind": "numeric", "range": [0, 30]}}
    for features in combinations_with_replacement(list_features(), 3):
        tables, others = zip(*features, strict=True)
        if None in tables:
            table = None
        else:
            table = dict(ChainMap(*tables, TABLE | {"columns": columns}))
        try:
            yield settings_with(table=table, **ChainMap(*others))
        except SettingsError:
            continue


@pytest.fixture(scope="module")
def combinations():
    distinct = {settings.to_bytes(): settings for settings in list_combinations()}
    return list(distinct.values())


@pytest.mark.lengthy
def test_required_version_agrees_with_the_release(released, combinations):
    """If this fails, a rule between settings was relaxed: teach `required_version` about it."""
    assert {study.privacy.mechanism for study in combinations} >= {"none", "dp-sgd", "ornstein-uhlenbeck"}
    texts = [study.to_bytes().decode() for study in combinations]
    verdicts = run_released(released, "-c", READER, given=json.dumps(texts)).split()
    assert "True" in verdicts
    for settings, text, verdict in zip(combinations, texts, verdicts, strict=True):
        should_be_readable = required_version(settings) == RELEASE
        assert verdict == str(should_be_readable), text
