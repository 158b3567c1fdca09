"""Under differential privacy, no single row decides whether a member joins, approves or answers.

The parent sees these decisions without noise, and could choose a schema that targets one person. A verdict is the
result of a member's check of its table against the schema.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np
import pytest
from hypothesis import HealthCheck, given, reject, settings
from hypothesis import strategies as st

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.invitations import Invitation
from fedbucket.protocol.errors import PrivacyError, SettingsError, TaskError
from fedbucket.protocol.settings import Agreement, ClientSettings
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.protocol.stores import exists
from fedbucket.studies.members.joining import Draft
from fedbucket.studies.propose.start import first_model
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.ui.cli.consortium.join import check_data
from tests.support.data.tables import NUMERIC, PRIVACY, schema, table_settings
from tests.support.studies.extreme_studies import HEADER, ORDINARY, PRIVATE_SUM_MODELS, extra_rows, studies, write_rows
from tests.support.studies.member_folders import MemberFolders, text


def ordinary_patient(number):
    """Return a patient's CSV line. The first two patients have the same rare code as the targeted person."""
    ward = "a" if number % 2 == 0 else "b"
    code = "rare" if number < 2 else ward
    return f"{20 + number},{code},{ward},p{number},{number},calm,{number % 2}"


# The lines of the table without the targeted person: 60 patients, aged 20 to 79.
OTHERS = ["age,code,ward,name,dose,note,y", *map(ordinary_patient, range(60))]
# The targeted person's row. Its age, name, encoding, number format and note are all unique.
PERSON = '97,rare,a,Иван,"1,234",acute,1'.encode("cp1251")
NUMERIC_0_TO_100 = NUMERIC | {"range": [0, 100]}


def category(*levels):
    return {"kind": "category", "levels": list(levels)}


# Changes to the schema by which a parent might make the verdict depend on PERSON.
ATTACKS = {
    "a range that halves the rows": {"columns": {"age": NUMERIC | {"range": [0, 49.5]}}},
    "a class of one person": {"target": "name", "columns": {"name": category("Иван", "nobody")}},
    "a class that the person completes": {"target": "code", "columns": {"code": category("a", "rare")}},
    "only the person's class": {"target": "note", "columns": {"note": category("acute", "other")}},
    "levels that halve the rows": {"columns": {"code": category("a", "rare")}},
    "a level in another encoding": {"columns": {"name": category("Иван", "nobody")}},
    "a decimal mark in one cell": {"columns": {"dose": NUMERIC_0_TO_100}},
    "criteria that one person meets": {"include": {"age": {"at_least": 97.0}}},
}
SECTIONS = {
    "glm": {"glm": {"family": "binomial"}},
    "survival": {"survival": {"time": "days", "event": "1", "grid": [5.0]}},
    "validation": {"validation": {"score": {"link": "logit", "coefficients": {"age": 0.01}}}},
}
PRIVATE_MODELS = [name for name, entry in MODELS.items() if entry.has_privacy]


def attack_table(model, attack, make_encoder):
    """Return the model's table settings with the attack applied, or None if the model cannot have such settings."""
    table = schema({"age": NUMERIC_0_TO_100, "ward": category("a", "b")}, model=model)
    columns = table["columns"] | attack.get("columns", {})
    table |= attack
    table["columns"] = columns
    table |= SECTIONS.get(model, {})
    if model == "survival":
        _, event_level = columns[table["target"]]["levels"]
        table["survival"] = table["survival"] | {"time": "age", "event": event_level}
    if model == "linear":
        if "target" in attack:  # these attacks need a target with classes
            return None
        table |= {"task": "regression", "columns": table["columns"] | {"y": NUMERIC_0_TO_100}}
    if model == "encoder":
        if "note" in table["columns"]:  # the encoder's text cannot also be a category
            return None
        table["encoder"] = make_encoder()
    if MODELS[model].uses_sums:
        return table
    if "include" in attack:  # a private PyTorch model takes no inclusion criteria
        return None
    return table


class Observation(NamedTuple):
    """What the parent sees of a member."""

    card: tuple | None  # the result of `declare`
    approval_exit_code: int
    decision: str | None  # such as "ready"; None if the member has sent no decision
    has_answered: bool  # whether the member has uploaded its update for round 0


def observe(root, rows, table):
    """Propose a study of `table` to a member with these rows, and return the parent's `Observation`."""
    root.mkdir()
    grove = MemberFolders(root, clients=("alder",))
    (root / "alder/rows.csv").write_bytes(b"\n".join(rows) + b"\n")
    sweep = grove.sweep

    def sweep_only_alder(client):
        if client == "alder":  # `start` also sweeps birch, which is not a member here
            sweep(client)

    grove.sweep = sweep_only_alder
    rounds = 1 if MODELS[table["model"]].is_report else 8
    study = grove.start(table=table, rounds=rounds, client=[{"id": "alder", "examples": 70}])
    card = declare(root / "alder", study)
    approval_exit_code = grove.approve("alder").exit_code
    grove.step(2 if table["model"] == "encoder" else 1)  # the first poll loads the encoder, and sends the approval
    decision_key = str(keys.Decision(study.name, "alder"))
    decision = None
    if exists(grove.bucket, decision_key):
        decision = json.loads(grove.bucket.read(decision_key))["answer"]
    has_answered = exists(grove.bucket, str(keys.Answer(study.name, "alder", 0)))
    return Observation(card, approval_exit_code, decision, has_answered)


def declare(folder, study):
    """Return the [file] section that `join` writes, and whether it declares at least 40 rows. None means a refusal."""
    invitation = Invitation(consortium="grove", id="1" * 64, parent="gs://p", table=study.table, privacy=study.privacy)
    try:
        draft, examples = check_data(
            Draft(folder / "new.toml", 'id = "a"\ndata = "rows.csv"'), invitation, examples=None
        )
    except SettingsError:
        return None
    return draft.settings.file, examples >= 40


@pytest.fixture(scope="module")
def text_encoder(tmp_path_factory):
    """A function that saves a tiny encoder for the column "note", and returns its settings."""

    def pin():
        pytest.importorskip("transformers")
        from fedbucket.table_models.encoder.files import pin_encoder
        from tests.support.learners.tiny_encoders import save_encoder

        folder = save_encoder(tmp_path_factory.mktemp("text") / "encoder", "text")
        return pin_encoder(str(folder), "text", "note").model_dump(exclude_none=True)

    return pin


@pytest.mark.lengthy
@pytest.mark.parametrize("model", PRIVATE_MODELS)
def test_parent_cannot_detect_a_targeted_person(tmp_path, text_encoder, model):
    others = [line.encode() for line in OTHERS]
    observations = {}
    for number, (name, attack) in enumerate(ATTACKS.items()):
        table = attack_table(model, attack, text_encoder)
        if table is not None:
            observations[name] = observe(tmp_path / f"{number}-without", others, table)
            assert observe(tmp_path / f"{number}-with", [*others, PERSON], table) == observations[name], name
    # Equal observations would prove little if the member refused every study.
    accepted = observations["a range that halves the rows"]
    assert accepted.approval_exit_code == 0
    assert accepted.decision == "ready"
    assert accepted.has_answered


@pytest.mark.lengthy
@pytest.mark.parametrize("model", PRIVATE_SUM_MODELS)
@settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data(), extra=extra_rows)
def test_no_row_changes_the_verdict_on_any_settings(model, data, extra):
    try:
        study = table_settings(examples=30, **data.draw(studies(model)))
    except SettingsError, PrivacyError:
        reject()
    with TemporaryDirectory() as folder:
        without_row = judge_table(write_rows(Path(folder, "without.csv"), ORDINARY), study.table)
        with_row = judge_table(write_rows(Path(folder, "with.csv"), [*ORDINARY, extra]), study.table)
    assert bool(without_row.problems) == bool(with_row.problems)


def judge(folder, rows, table):
    (folder / "rows.csv").write_text("\n".join(rows))
    return judge_table(folder / "rows.csv", table_settings(table=table).table)


@pytest.mark.lengthy
def test_range_cannot_distinguish_neighbouring_tables(tmp_path):
    """The verdict widens the range to a coarse grid, so it changes at the same point with and without the added row."""
    for end in np.arange(1.5, 100, 2):
        table = schema({"age": NUMERIC | {"range": [0, float(end)]}})
        without_row = judge(tmp_path, OTHERS, table)
        with_row = judge(tmp_path, [*OTHERS, "97,a,a,q,1,calm,1"], table)
        # The end is rounded up to a power of ten: either to 10, which excludes every age, or to 100, which covers all.
        excludes_every_age = end < 10
        assert bool(without_row.problems) == bool(with_row.problems) == excludes_every_age, end


def test_row_dependent_problem_is_only_a_warning(tmp_path):
    verdict = judge(tmp_path, OTHERS, schema({"age": NUMERIC | {"range": [0, 30]}}))
    assert "most values lie outside 0 to 30" in verdict.warnings[0]


@pytest.mark.parametrize(
    "columns",
    [{"y": category("0", "sick")}, {"ward": category("north", "south")}, {"note": NUMERIC}, {"absent": NUMERIC}],
    ids=["a class", "all levels", "strings for numbers", "a missing column"],
)
def test_clearly_different_table_is_refused(tmp_path, columns):
    table = schema({"age": NUMERIC})
    assert judge(tmp_path, OTHERS, table | {"columns": table["columns"] | columns}).problems


def open_site(folder, study, task=None):
    client = ClientSettings(id="a", data="rows.csv")
    site = kind_of(study, task).open_site(SiteAccess(client, folder))
    model = first_model(BUILT_IN["table"], study)
    agreement = Agreement(federation="study", task="table")
    return site, Assignment(agreement, study, 0, model, mechanism_of(study, "a"), NO_CHECKPOINTS)


@pytest.mark.parametrize(("malformed", "is_answered"), [(1, True), (19, True), (21, False)])
def test_only_many_malformed_lines_stop_a_member(tmp_path, caplog, malformed, is_answered):
    """A member stops if more than a quarter of its lines are malformed. Beside 60 good lines, that takes 21."""
    table = schema({"age": NUMERIC})
    verdict = judge(tmp_path, OTHERS + ["a stray line"] * malformed, table)
    site, assignment = open_site(tmp_path, table_settings(table=table))
    if not is_answered:
        assert verdict.problems
        with pytest.raises(TaskError, match="malformed"):
            site.update(assignment)
        return
    assert not verdict.problems
    site.update(assignment)
    assert "malformed" in verdict.warnings[0]
    assert "malformed" in caplog.text


@pytest.mark.lengthy
def test_approve_shows_the_warning(tmp_path):
    grove = MemberFolders(tmp_path)
    with (tmp_path / "alder/rows.csv").open("a") as file:
        file.write("\nyes,no,one cell too many\nyes,no\n")
    grove.start()
    assert "not as agreed. One malformed line" in text(grove.approve("alder"))


WITHOUT_OUTCOMES = [[*inputs, ""] for *inputs, _outcome in ORDINARY]


@pytest.mark.lengthy
@pytest.mark.parametrize(("model", "epochs"), [("logistic", 1), ("logistic", 3), ("mlp", 1), ("linear", 1)], ids=str)
def test_pytorch_update_is_zero_without_usable_rows(tmp_path, model, epochs):
    write_rows(tmp_path / "rows.csv", WITHOUT_OUTCOMES, HEADER)
    num_classes = 0 if model == "linear" else 2
    table = schema({"age": NUMERIC_0_TO_100}, num_classes, model=model)
    if model == "linear":
        table["columns"]["y"] = NUMERIC_0_TO_100
    study = table_settings(table=table, train={"learning_rate": 1.0, "local_epochs": epochs})
    site, assignment = open_site(tmp_path, study, BUILT_IN["table"])
    difference = site.update(assignment).difference
    for name, tensor in difference.items():
        assert not tensor.any(), name


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "privacy",
    [{"mechanism": "dp-sgd", "sampling_probability": 0.5}, {"unit": "client", "adjacency": "replace-one"}],
    ids=["dp-sgd", "unit client"],
)
def test_every_mechanism_handles_a_site_without_rows(tmp_path, privacy):
    write_rows(tmp_path / "rows.csv", WITHOUT_OUTCOMES, HEADER)
    train = {"learning_rate": 1.0}
    study = table_settings(table=schema({"age": NUMERIC_0_TO_100}, model="mlp"), privacy=PRIVACY | privacy, train=train)
    site, assignment = open_site(tmp_path, study, BUILT_IN["table"])
    difference = site.update(assignment).difference
    released, _ = assignment.mechanism.release(difference, np.random.default_rng(0).standard_normal)
    for name, tensor in released.items():
        assert np.isfinite(tensor).all(), name
