"""One row moves each sum of a validation or a count by at most 1, whatever model and state the parent chooses."""

import numpy as np
import pytest

from fedbucket.learners.kinds import kind_of
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.model_file import model_file
from fedbucket.studies.audit.hostile_tables import generate_rows, hostile_state
from fedbucket.table_models.sums.learner import StudyParameters, Total, run_in_memory
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.table_models.validation import classes
from fedbucket.table_models.validation.predictions import PINNED_MODEL_KEY, pack_file
from fedbucket.tables.rows.columns import Split, join_columns
from tests.support.data.tables import NUMERIC, PRIVACY, schema, table_of, table_settings

INPUTS = {"a": NUMERIC, "p": {"kind": "numeric", "range": [0, 1]}, "ward": {"kind": "category", "levels": ["a", "b"]}}
SCORE = {"coefficients": {"a": 1e6, "ward": {"b": -3.0}}, "points": {"p": [[0.5, 2.0]]}}
# The number of the outcome's classes (0 for a numeric outcome), and the [table.validation] section.
SECTIONS = {
    "column": (2, {"column": "p", "by": "ward"}),
    "values": (0, {"column": "a", "by": "ward"}),
    "survival": (2, {"column": "p", "time": "a", "horizon": 5.0, "by": "ward"}),
    "logit score": (2, {"score": SCORE | {"link": "logit"}}),
    "log score": (0, {"score": SCORE | {"link": "log"}}),
}


def learner_with(class_count, section, inputs=INPUTS):
    """Return one site's learner for the validation of an outcome with `class_count` classes."""
    table = table_of(inputs, class_count, model="validation", method=2, per_site=True, validation=section)
    study = StudyParameters(table, rounds=1, rows=2000, noise_sd=2.0, sites=("north", "south"))
    return learner_for(study).for_site("north")


def training_only(rows):
    """Return a split with no held-out rows."""
    return Split(training=rows, held_out=rows.take(slice(0)))


def largest_moves(learner, pinned=None, probes=24):
    """Return, for each round, the largest change of the sum from inserting one row.

    Args:
        pinned: the file of the model to validate, whose digest the settings fix.
        probes: the number of hostile states to try, besides the honest state.
    """
    generator = np.random.default_rng(0)
    table = learner.study.table
    moves = []
    pinned_state = {} if pinned is None else {PINNED_MODEL_KEY: pack_file(pinned)}
    honest = {**learner.initial_state(), **pinned_state}
    typical = generate_rows(table, 200, generator)
    for round_, planned in enumerate(learner.plan):
        round_moves = []
        hostile_states = [{**hostile_state(honest, generator), **pinned_state} for _ in range(probes)]
        for state in (honest, honest, *hostile_states):  # the honest state gets two trials, with different rows
            rows = generate_rows(table, 21, generator, extreme=0.15)
            position = generator.integers(len(rows) + 1)
            extra = generate_rows(table, 1, generator, extreme=0.25)
            extended = join_columns([rows.take(slice(position)), extra, rows.take(slice(position, None))])
            without = learner.row_sum(round_, state, training_only(rows))
            with_extra = learner.row_sum(round_, state, training_only(extended))
            round_moves.append(np.linalg.norm(with_extra - without))
        moves.append(np.max(round_moves))
        # Complete the round on ordinary rows, to get the honest state of the next round.
        values = learner.row_sum(round_, honest, training_only(typical))
        honest = learner.advance(round_, honest, Total(values, learner.study.noise_at(planned.share)))
    return np.array(moves)


def choose_model(kind, class_count, scale):
    """Return the file of a fitted model with `class_count` classes, with its weights multiplied by `scale`."""
    model_section = {"glm": {"family": "binomial", "version": 2}} if kind == "glm" else {}
    settings = table_settings(
        rounds=8, table=schema(INPUTS, class_count, model=kind, **model_section), privacy={"mechanism": "none"}
    )
    rows = generate_rows(settings.table, 300, np.random.default_rng(1))
    state = dict(run_in_memory(kind_of(settings).learner, Split(rows, rows)))
    for name, tensor in state.items():
        if name.split(".")[-1] in ("coefficients", "weights", "effects", "increments"):
            state[name] = tensor * scale
    return model_file(settings, state, {"federation": "study", "round": "1"})


@pytest.mark.lengthy
@pytest.mark.parametrize("name", SECTIONS)
def test_one_row_moves_every_sum_by_at_most_its_bound(name):
    moves = largest_moves(learner_with(*SECTIONS[name]))
    assert (moves <= 1).all(), moves
    assert (moves > 0.6).all(), "the probes come close to the bound, so the test could see a breach"


@pytest.mark.lengthy
@pytest.mark.parametrize("scale", [1.0, 1e30])
@pytest.mark.parametrize(("kind", "class_count"), [("additive", 2), ("additive", 3), ("trees", 0), ("glm", 2)])
def test_the_bound_holds_for_a_model_that_the_parent_chose(kind, class_count, scale):
    data = choose_model(kind, class_count, scale)
    learner = learner_with(class_count, {"model": {"kind": kind, "sha256": sha256(data), "size": len(data)}})
    moves = largest_moves(learner, data, probes=4)
    assert ((moves > 0.5) & (moves <= 1)).all(), moves


def test_search_detects_an_unscaled_part(monkeypatch):
    """The parts of a sum are scaled down to share the bound of 1. Without one part's factor, the bound must break."""
    monkeypatch.setattr(classes, "_CELLS_WEIGHT", 1.0)
    assert largest_moves(learner_with(*SECTIONS["column"])).max() > 1


def test_count_respects_the_sensitivity_bound():
    table = table_of(INPUTS, model="counts", method=2)
    assert 0.99 < largest_moves(learner_for(StudyParameters(table, rounds=1, rows=2000, noise_sd=2.0))).item() <= 1


def test_unpinned_model_is_refused_for_any_rows():
    data = choose_model("glm", 2, scale=1.0)
    other = choose_model("glm", 2, scale=2.0)
    learner = learner_with(2, {"model": {"kind": "glm", "sha256": sha256(data), "size": len(data)}})
    rows = generate_rows(learner.study.table, 5, np.random.default_rng(0))
    for site_rows in (rows, rows.take(slice(0))):
        with pytest.raises(InvalidTensorFile, match="SHA-256"):
            learner.row_sum(
                0, {**learner.initial_state(), PINNED_MODEL_KEY: pack_file(other)}, Split(site_rows, site_rows)
            )


@pytest.mark.parametrize("name", SECTIONS)
def test_all_rounds_share_one_budget(name):
    class_count, section = SECTIONS[name]
    table = schema(INPUTS, class_count, model="validation", method=2, validation=section)
    settings = table_settings(rounds=1, table=table, privacy=PRIVACY)
    plan = kind_of(settings).plan
    assert len(plan) == settings.total_rounds
    assert not any(planned.held_out for planned in plan)
    assert sum(planned.share for planned in plan) == pytest.approx(1)
