"""The rules that choose a site's held-out rows, and their privacy cost.

A study has two total costs: one for its training rounds and one for its evaluation. The "secret" rule is random and
keeps each row in one set, so only one total is charged. Under the retired rules, "inputs" and "divided", a row may
count in both sets. Where that can happen, a stored study is charged both totals.
"""

import numpy as np
import pytest

from fedbucket.client.consortium import budgets
from fedbucket.client.holdout_key import derive_holdout_key, public_holdout_key
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.learners.kinds import kind_of
from fedbucket.local.run import composed_guarantee
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.settings import Budget, ClientSettings, FileFormat
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.sums import Total
from fedbucket.protocol.weights import layout
from fedbucket.table_models.additive.evaluation import read_evaluation
from fedbucket.table_models.sums.row_flow import read_flow
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.columns import Split, read_split
from tests.support.data.tables import NUMERIC, schema, table_settings
from tests.support.studies.member_folders import TABLE, MemberFolders, read_json, run, text

BOTH_TOTALS = 6.0  # the ε of two composed totals of ε = 4 at δ = 1e-5: in Gaussian DP, μ grows by a factor of √2
POLLS_TO_FINISH = 12  # enough for all rounds of a study from `MemberFolders.start`
BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=9, delta=1e-5)


def study_of(privacy=None, **table):
    content = schema({"age": NUMERIC | {"range": [0, 100]}}, **{"method": 2, "holdout": "secret"} | table)
    overrides = {"privacy": privacy} if privacy else {}
    return table_settings(table=content, rounds=3, **overrides)


def split_of(folder, lines, study, key=b"k", declared=None):
    path = folder / "rows.csv"
    path.write_text("\n".join(["id,age,y", *lines]))
    return read_split(Source.of(path, declared), study.table, study.protects_persons, holdout_key=key)


def open_ledger(nonce):
    state = MemoryStore(lambda: 0.0)
    Ledger(state, "data").open("example", "add-or-remove", nonce * 32)
    return state


def test_key_depends_only_on_ledger_and_settings():
    client = ClientSettings(id="a", data="", budget=BUDGET)
    study = study_of()
    key = derive_holdout_key(study, client, open_ledger(b"1"))
    assert derive_holdout_key(study, client, open_ledger(b"1")) == key
    others = {
        derive_holdout_key(study, client, open_ledger(b"2")),
        derive_holdout_key(study.model_copy(update={"name": "other"}), client, open_ledger(b"1")),
        public_holdout_key("a"),
    }
    assert key not in others
    with pytest.raises(LedgerError):
        derive_holdout_key(study, client, MemoryStore(lambda: 0.0))


def test_key_without_dp_is_public_and_differs_by_site():
    study = study_of({"mechanism": "none"})
    first, second = (derive_holdout_key(study, ClientSettings(id=name, data=""), open_ledger(b"1")) for name in "ab")
    assert first == public_holdout_key("a")
    assert first != second


@pytest.mark.lengthy
def test_identical_rows_are_held_out_independently_by_each_key(tmp_path):
    study = study_of()
    identical_rows = ["p,50,1"] * 100
    counts = []
    for key in range(200):
        split = split_of(tmp_path, identical_rows, study, bytes([key]))
        counts.append(len(split.held_out))
    # The count is binomial, with 100 rows and a probability of 0.2.
    assert np.mean(counts) == pytest.approx(20, abs=1)
    assert np.std(counts) == pytest.approx(4, abs=0.6)


def count_ages(split):
    """Return the number of rows by set (training, held-out) and age, with shape (2, 4)."""
    return np.array([np.bincount(rows.values["age"].astype(int), minlength=4) for rows in split])


def test_added_row_changes_exactly_one_set(tmp_path):
    study = study_of()
    generator = np.random.default_rng(0)
    lines = [f"p,{age},{y}" for age, y in generator.integers([4, 2], size=(80, 2))]
    before = split_of(tmp_path, lines, study)
    moves = set()
    for _ in range(30):
        lines = generator.permutation([*lines, f"p,{generator.integers(4)},1"]).tolist()
        after = split_of(tmp_path, lines, study)
        changes_per_set = np.abs(count_ages(before) - count_ages(after)).sum(axis=1)
        moves.add(tuple(changes_per_set.tolist()))
        before = after
    assert moves == {(1, 0), (0, 1)}


def test_person_column_decides_the_split(tmp_path):
    study = study_of(person="id")

    def held_out_persons(outcomes):
        """Give each person one row per outcome, and identify the persons by their unique ages."""
        lines = [f"p{age},{age},{y}" for age in range(99) for y in outcomes]
        return set(split_of(tmp_path, lines, study).held_out.values["age"])

    with_one_row = held_out_persons([0])
    assert held_out_persons([1, 1, 0]) == with_one_row
    assert 8 < len(with_one_row) < 35  # about a fifth


@pytest.mark.parametrize("person", [None, "id"])
def test_late_outcome_stays_within_the_privacy_bound(tmp_path, person):
    """A row lacks its outcome during training, where it is counted as left out. It then joins the evaluation."""
    study = study_of(person=person)
    learner = kind_of(study).learner
    empty = split_of(tmp_path, [], study)

    def split_one_row(row_age, outcome):
        return split_of(tmp_path, [f"p{row_age},{row_age},{outcome}"], study)

    def is_held_out(row_age):
        return len(split_one_row(row_age, outcome="1").held_out) > 0

    # Find a row that is held out once its outcome is known.
    age = next(age for age in range(99) if is_held_out(age))
    waiting = split_one_row(age, outcome="")
    known = split_one_row(age, outcome="1")
    state = learner.initial_state()
    cost = 0.0  # the row's privacy cost, as a fraction of one total
    for round_, planned in enumerate(learner.plan):
        split = known if planned.held_out else waiting
        with_row = learner.row_sum(round_, state, split)
        without_row = learner.row_sum(round_, state, empty)
        squared_change = np.sum((with_row - without_row) ** 2)
        # A left-out row has the squared weight 0.1, which leaves 0.9 for a held-out row.
        assert squared_change <= (0.9 if planned.held_out else 0.1)
        cost += planned.share * squared_change
    assert 0.3 < cost <= 1  # the lower bound shows that the row does affect the sums


def test_parent_corrects_for_holdout_weights(tmp_path):
    """Sites scale down left-out and held-out rows in their sums. The reported counts must undo that scaling."""
    study = study_of()
    with_outcome = []
    for row in range(5000):
        age = row % 90
        outcome = row // 7 % 2  # alternates every seven rows
        with_outcome.append(f"p,{age},{outcome}")
    without_outcome = ["p,1,"] * 300
    split = split_of(tmp_path, with_outcome + without_outcome, study)
    learner = kind_of(study).learner
    state = learner.initial_state()
    for round_ in range(len(learner.plan)):
        state = learner.advance(round_, state, Total(learner.row_sum(round_, state, split), noise_sd=0.01))
    assert read_flow(state)["without_outcome"].value == pytest.approx(300)
    assert read_evaluation(study.table, state).row_count.value == pytest.approx(len(split.held_out), abs=1)


@pytest.mark.parametrize("table", [{"holdout": "secret"}, {"model": "counts"}], ids=str)
def test_malformed_lines_move_no_private_sum(tmp_path, table):
    content = schema({"age": NUMERIC}, method=2, **table)
    study = table_settings(table=content, rounds=1)
    skipping = FileFormat(skip_malformed=True)
    learner = kind_of(study).learner
    splits = [split_of(tmp_path, ["p,1,0", *["stray"] * lines], study, declared=skipping) for lines in (0, 40)]
    for round_ in range(len(learner.plan)):
        clean_sum, malformed_sum = (learner.row_sum(round_, learner.initial_state(), split) for split in splits)
        np.testing.assert_array_equal(clean_sum, malformed_sum)


@pytest.mark.parametrize(
    ("table", "costs_both"),
    [
        ({"holdout": "secret"}, False),
        ({"holdout": "inputs"}, True),
        ({"holdout": "divided", "person": "id"}, True),
        ({"holdout": "divided", "method": 1}, True),
        ({"holdout": "inputs", "method": 1}, False),
        ({"holdout": "divided", "model": "glm", "glm": {"family": "binomial"}}, False),
    ],
    ids=str,
)
def test_the_statement_and_the_planned_charge_follow_the_rule(table, costs_both):
    """Under the earlier rules, a row can cost both totals in two ways.

    Method 2 counts a row without an outcome during training, and that row may later be held out. Under "divided"
    without a person column, adding an identical row can move a row. A GLM holds out no rows, so neither applies to it.
    """
    study = table_settings(table=schema({"age": NUMERIC}, **{"method": 2} | table), rounds=8)
    cost = budgets.estimate_cost(None, BUDGET, "a", study).after
    assert cost == pytest.approx(BOTH_TOTALS if costs_both else 4, abs=0.02)
    states_larger_bound = "true bound is ε = 5.99" in privacy_statement(study).guarantee
    assert states_larger_bound == costs_both


@pytest.mark.lengthy
def test_a_member_is_charged_one_total(tmp_path):
    grove = MemberFolders(tmp_path, budget=9)
    grove.start()
    assert "outdated hold-out rule" not in text(grove.approve("alder"))
    grove.approve("birch")
    grove.step(POLLS_TO_FINISH)
    ledger = read_json("privacy", "ledger", grove.file("alder"))
    assert ledger["epsilon_spent"] == pytest.approx(4, abs=0.02)
    assert ledger["epsilon_true_bound"] is None  # it is given only if the ledger has charged too little


@pytest.mark.lengthy
def test_evaluate_and_check_use_the_training_split(tmp_path):
    """`client evaluate` and `check` report as many held-out rows as the study itself used."""
    grove = MemberFolders(tmp_path, budget=1e7)
    privacy = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 1e6, "delta": 1e-5, "clip_norm": 1.0}
    study = grove.start(privacy=privacy, table=TABLE)
    grove.approve("alder")
    grove.approve("birch")
    grove.step(POLLS_TO_FINISH)
    client = grove.file("alder")
    last = study.total_rounds - 1
    key = derive_holdout_key(study, grove.member("alder").client.settings)
    held_out = read_split(tmp_path / "alder/rows.csv", study.table, holdout_key=key).held_out
    state = layout.load(grove.bucket.read(str(keys.Model(study.name, last))))
    uploaded = layout.load(grove.bucket.read(str(keys.Answer(study.name, "alder", last))))["sum"]
    # The last round is the evaluation, which sums over the held-out rows. At this ε, its noise is negligible.
    exact_sum = kind_of(study).learner.row_sum(last, state, Split(training=held_out, held_out=held_out))
    np.testing.assert_allclose(uploaded, exact_sum, atol=0.1)
    assert read_json("client", "evaluate", client)["federated"]["rows"] == len(held_out)
    assert read_json("check", client)["held_out"] == len(held_out)


@pytest.mark.lengthy
def test_local_run_and_personalization_share_the_split(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    generator = np.random.default_rng(0)
    risks = {"a": 0, "b": 0.25, "c": 0.5, "d": 0.75}
    wards = generator.choice(list(risks), size=2000)
    lines = [f"{ward},{int(generator.random() < risks[ward])}" for ward in wards]
    (tmp_path / "north.csv").write_text("\n".join(["ward,y", *lines]))
    run("new", "study", "--from", "north.csv", "--target", "y")
    summary = read_json("run", "study/federation.toml", "--rounds", 3, "--out", "run")
    held_out = read_json("check", "study/clients/north.toml")["held_out"]
    personalized = read_json("client", "personalize", "study/clients/north.toml", "--run", "run")
    assert summary["settings"]["table"]["holdout"] == "secret"
    assert "auc" in summary["evaluation"]["metrics"]
    assert summary["by_client"]["north"]["rows"] == personalized["held_out_rows"] == held_out


@pytest.mark.parametrize(("holdout", "expected"), [("secret", 4.0), ("inputs", BOTH_TOTALS)])
def test_cost_of_several_seeds_follows_the_holdout_rule(holdout, expected):
    epsilon_of_one_run, _ = composed_guarantee(study_of(holdout=holdout), runs=1)
    assert epsilon_of_one_run == pytest.approx(expected, abs=0.05)
