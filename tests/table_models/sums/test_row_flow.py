"""The *flow* counts rows by their *fate*: used, or left out for a particular reason.

The tests check these counts, and the bound on what one row or person adds to them.
"""

import numpy as np
import pytest

from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.studies.audit.hostile_tables import honest_states, hostile_state
from fedbucket.table_models.sums.learner import StudyParameters, Total, run_in_memory
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.table_models.sums.row_flow import read_flow
from fedbucket.tables.rows.columns import read_split
from tests.support.data.tables import NUMERIC, table_of

INPUTS = {"age": NUMERIC, "dose": NUMERIC}
# Each model's settings in [table], and its number of fitting rounds.
MODELS = {
    "additive": ({}, 3),
    "statistics": ({"model": "statistics"}, 1),
    "glm": ({"model": "glm", "glm": {"family": "binomial"}}, 8),
}
# A CSV line for each fate, with the columns id, age, dose and y. {} stands for the person's id.
LINES = {"excluded": "{},10,1,1", "without_outcome": "{},50,1,", "incomplete": "{},50,,1", "used": "{},60,3,1"}


def learner_of(model, noise_sd, **more):
    content, rounds = MODELS[model]
    table = table_of(INPUTS, include={"age": {"at_least": 18.0}}, **content, **more)
    return learner_for(StudyParameters(table, rounds, rows=400, noise_sd=noise_sd))


def read_with_extra_lines(tmp_path, learner, lines, per_person=False):
    generator = np.random.default_rng(0)
    usual = []
    for row in range(300):
        age = generator.uniform(20, 90)
        dose = generator.gamma(2)
        outcome = row % 2
        usual.append(f"p{row},{age:.1f},{dose:.2f},{outcome}")
    (tmp_path / "rows.csv").write_text("\n".join(["id,age,dose,y", *usual, *lines]) + "\n")
    return read_split(tmp_path / "rows.csv", learner.study.table, per_person)


def unusable_lines(**counts):
    lines = []
    for fate, count in counts.items():
        lines += [LINES[fate].format(f"{fate}{row}") for row in range(count)]
    return lines


@pytest.mark.parametrize("model", MODELS)
def test_without_noise_every_row_is_counted_once(tmp_path, model):
    learner = learner_of(model, noise_sd=0.0, person="id")
    # The last two lines are a row without a person, and one more excluded row that also has empty cells.
    split = read_with_extra_lines(
        tmp_path, learner, [*unusable_lines(excluded=40, without_outcome=63, incomplete=7), ",50,1,1", "x,10,,"]
    )
    counts = {fate: count.value for fate, count in read_flow(run_in_memory(learner, split)).items()}
    incomplete = 7 if model == "glm" else 0  # the other models can use a row with a missing input
    left_out = {"malformed": 0, "excluded": 41, "without_person": 1, "without_outcome": 63, "incomplete": incomplete}
    eligible = 300 + 7  # the usual rows, and those with a missing input
    assert counts == left_out | {"used": eligible - incomplete - len(split.held_out)}
    holds_out_rows = model == "additive"
    assert bool(len(split.held_out)) == holds_out_rows
    assert any(planned.held_out for planned in learner.plan) == holds_out_rows


@pytest.mark.lengthy
def test_noised_counts_have_the_stated_error(tmp_path):
    # The total noise of four sites at ε = 4 and δ = 1e-5, each of which adds the variance 1/μ².
    learner = learner_of("glm", noise_sd=np.sqrt(4) / gaussian_mu(4, 1e-5))
    split = read_with_extra_lines(tmp_path, learner, unusable_lines(excluded=40, without_outcome=63, incomplete=30))
    z_scores = []
    for seed in range(80):
        flow = read_flow(run_in_memory(learner, split, np.random.default_rng(seed).standard_normal))
        exact = {"excluded": 40, "without_outcome": 63, "incomplete": 30, "used": 300}
        z_scores.append([(flow[fate].value - count) / flow[fate].error for fate, count in exact.items()])
    assert np.sqrt(np.square(z_scores).mean(axis=0)) == pytest.approx(1, abs=0.3)
    assert flow["excluded"].error < 3


@pytest.mark.lengthy
@pytest.mark.parametrize("per_person", [False, True])
@pytest.mark.parametrize("model", MODELS)
def test_row_or_person_moves_each_sum_by_at_most_one(tmp_path, model, per_person, generator):
    learner = learner_of(model, noise_sd=2.0, person="id" if per_person else None)
    # Each privacy unit is the list of lines that one row or one person adds to the table.
    units = [[line] for line in LINES.values()]
    if per_person:
        every_fate = list(LINES.values()) * 3
        excluded_or_incomplete = [LINES["excluded"], LINES["incomplete"]] * 4
        without_id = [",50,1,1"] * 5
        units += [every_fate, excluded_or_incomplete, without_id]
    without = read_with_extra_lines(tmp_path, learner, [], per_person)
    neighbours = [
        read_with_extra_lines(tmp_path, learner, [line.format("new") for line in unit], per_person) for unit in units
    ]
    moves = []
    # The bound must hold for each round's true global model, and for one that a malicious parent has corrupted.
    for round_, honest in enumerate(honest_states(learner, without.training)):
        for state in (honest, hostile_state(honest, generator)):
            sum_without = learner.row_sum(round_, state, without)
            for neighbour in neighbours:
                moves.append(np.linalg.norm(learner.row_sum(round_, state, neighbour) - sum_without))
    assert 0.99 < np.max(moves) <= 1


def test_a_person_is_left_out_only_if_all_their_rows_are(tmp_path):
    # Person a has a usable row, and b is under age in both rows. "c" and "C" are one person, who lacks an outcome.
    # The last row belongs to no person, and so adds to no count of persons.
    lines = ["a,10,1,1", "a,50,1,1", "b,10,1,1", "b,11,1,1", "c,10,1,1", "C,50,1,", ",50,1,1"]
    left_out = read_with_extra_lines(
        tmp_path, learner_of("glm", noise_sd=2.0, person="id"), lines, per_person=True
    ).left_out
    assert left_out._asdict() == {"malformed": 0, "excluded": 1, "without_person": 0, "without_outcome": 1}


def test_counts_exclude_a_lost_site(tmp_path):
    learner = learner_of("additive", noise_sd=2.0)
    split = read_with_extra_lines(tmp_path, learner, unusable_lines(excluded=40))
    state = learner.initial_state()
    for round_ in range(len(learner.plan)):
        sites = 2 if round_ < 6 else 1  # one of two identical sites leaves during the fit
        total = Total(sites * learner.row_sum(round_, state, split), noise_sd=1.0, coverage=sites / 2)
        state = learner.advance(round_, state, total)
    assert read_flow(state)["excluded"].value == pytest.approx(40)  # the rows of the remaining site, instead of 80
