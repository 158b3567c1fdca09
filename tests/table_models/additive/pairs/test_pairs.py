"""Pairwise interactions of the additive model: when a study fits them, their accuracy, and their sensitivity.

One row or person may change a site's sum by at most 1 in L2 norm, whatever model the parent sends.
`classes = 0` means a numeric target.
"""

from functools import cache

import numpy as np
import onnxruntime
import pytest

from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.errors import InvalidTensorFile, SettingsError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.table_models.additive.kind import AdditiveKind
from fedbucket.table_models.additive.pairs.pair_sums import PairSums
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.table_models.sums.plans import learner_for, learner_of
from fedbucket.table_models.use.onnx_export import to_onnx
from fedbucket.tables.rows.columns import Columns, Split
from tests.support.data.tables import NUMERIC, PRIVACY, schema, table_of, table_settings
from tests.support.learners import sensitivity
from tests.support.learners.additive_sites import INPUTS, draw, fit_sites

WIDE = {f"x{index}": NUMERIC for index in range(18)}
PAIR_ROUNDS = 17  # 2 to select the pairs, and 15 to fit them


def sites_with_interactions(classes=2):
    """Return two sites' rows, with the true pairs age × dose and age × ward. `level` is a site's intercept."""
    return {
        "a": draw(2000, seed=0, classes=classes, level=0, interaction=1.0),
        "b": draw(2000, seed=1, classes=classes, level=-1, interaction=1.0),
    }


@cache
def fit_with_pairs(classes, noise_sd=1.3):
    return fit_sites(sites_with_interactions(classes), classes, noise_sd, pair_rounds=PAIR_ROUNDS)


def quality(model, classes=2):
    rows = draw(5000, seed=9, classes=classes, interaction=1.0)
    outputs = model.at_site("a").predictor.outputs(rows.values)
    metric = "auc" if classes else "r2"
    return measure(outputs, rows.values["y"])[metric]


@pytest.mark.parametrize(
    ("table", "changes", "pair_rounds"),
    [
        (schema(INPUTS), {}, 0),
        (schema(INPUTS, pairs="auto"), {}, 5),
        (schema(INPUTS, pairs="auto"), {"examples": 800}, 0),  # too few rows
        (schema(INPUTS, pairs=True), {"examples": 800}, 5),
        (schema(INPUTS, pairs="auto"), {"examples": 4000}, 8),  # a large study
        (schema(INPUTS, pairs="auto"), {"privacy": PRIVACY | {"epsilon": 0.5}}, 0),  # too much noise
        (schema(INPUTS, classes=3, pairs="auto"), {}, 0),  # pairs need a binary or numeric target
        (schema({"age": NUMERIC}, pairs="auto"), {}, 0),
        (schema(WIDE, pairs="auto"), {}, 0),  # too many candidate pairs
        (schema(WIDE, classes=0, pairs="auto"), {}, 5),  # a regression needs fewer rows
        (schema(WIDE, pairs="auto"), {"masked": True, "quorum": 3}, 5),  # secure aggregation lowers the noise
        (schema(WIDE, pairs="auto"), {"privacy": {"mechanism": "none"}}, 5),
    ],
)
def test_pair_rounds_follow_the_settings_within_the_budget(table, changes, pair_rounds):
    """Without pairs, the study has 9 rounds, and 2 more for classes under privacy.

    Pairs add 2 rounds to select them, and 3 to fit them (6 in a large study).
    With `pairs="auto"`, they are fitted only if there are enough rows for the noise and the number of candidate pairs.
    """
    settings = table_settings(**{"table": table, "examples": 1000} | changes)
    plan = learner_of(settings).plan
    level_rounds = 2 if settings.uses_dp and settings.table.classes else 0
    assert len(plan) == settings.total_rounds == 9 + level_rounds + pair_rounds
    # The rounds on training rows divide the whole privacy budget among themselves.
    assert sum(planned.share for planned in plan if not planned.held_out) == pytest.approx(1, abs=1e-12)


def test_pairs_cannot_be_demanded_for_several_classes():
    with pytest.raises(SettingsError, match=r"table\.pairs"):
        table_settings(table=schema(INPUTS, 3, pairs=True))


@pytest.mark.lengthy
@pytest.mark.parametrize("noise_sd", [0.0, 1.3])
@pytest.mark.parametrize("classes", [0, 2])
def test_the_true_pairs_are_found_and_improve_the_model(classes, noise_sd):
    model, _ = fit_with_pairs(classes, noise_sd)
    additive, _ = fit_sites(sites_with_interactions(classes), classes, noise_sd)
    first, second = model.results["pair_effects"][:2]
    assert [first["columns"], second["columns"]] == [["age", "dose"], ["age", "ward"]]
    true_effect = np.outer(*first["at"])  # age times dose, at the points where the effect is reported
    assert np.corrcoef(np.ravel(first["values"]), true_effect.ravel())[0, 1] > 0.85
    assert quality(model, classes) > quality(additive, classes) + 0.05


@pytest.mark.lengthy
@pytest.mark.parametrize(("void", "has_pairs"), [((19, 25), True), ((20, 35), True), ((19, 20), False), ((3,), True)])
def test_fit_survives_void_rounds(void, has_pairs):
    """Rounds 19 and 20 select the pairs, and one of them is enough. Rounds 21 to 35 fit the pairs."""

    def absent_sites(round_, kind):
        return ["a", "b"] if round_ in void else []

    model, _ = fit_sites(sites_with_interactions(), pair_rounds=PAIR_ROUNDS, absent=absent_sites)
    assert bool(model.predictor.pairs) == has_pairs
    assert quality(model) > (0.76 if has_pairs else 0.68)


@pytest.mark.lengthy
@pytest.mark.parametrize("site", ["b", "elsewhere"])
@pytest.mark.parametrize("classes", [0, 2])
def test_onnx_and_the_explanation_agree_with_the_prediction(classes, site):
    model = fit_with_pairs(classes)[0].at_site(site)
    rows = draw(50, seed=3)
    rows.values["age"][1:4] = [np.nan, 1e9, -1e9]
    rows.values["ward"][3:5] = 3  # an unlisted category
    ward_names = np.array(["a", "b", "c", "z"], object)
    inputs = {name: rows.values[name] for name in INPUTS} | {"ward": ward_names[rows.values["ward"]]}
    exported = onnxruntime.InferenceSession(to_onnx(model)).run(None, inputs)[-1]
    assert exported.reshape(50, -1) == pytest.approx(model.predictor.outputs(rows.values), abs=1e-8)
    terms = model.explain_row(rows.take(slice(1)).values).terms
    assert ("age", "dose") in terms
    site_term = ()  # the site's effect involves no column
    if site == "b":
        assert site_term in terms
    else:
        assert site_term not in terms
    explained = model.predictor.intercept + np.sum(list(terms.values()))
    assert explained == pytest.approx(model.predictor.scores(rows.values)[0])


@pytest.mark.lengthy
@pytest.mark.parametrize("name", ["model.pair_weights", "model.pair_basis", "model.site.a"])
def test_a_damaged_file_is_refused(name):
    model, state = fit_with_pairs(2)
    with pytest.raises(InvalidTensorFile, match=name):
        AdditiveKind.load(TableModelFile(model.table, state | {name: state[name][1:]}, ""), "the file")


def small_learner(classes, noise_sd=2.0):
    many_levels = {"kind": "category", "levels": [f"code {index}" for index in range(20)]}
    table = table_of(sensitivity.INPUTS | {"code": many_levels}, classes, method=2, site_effects=True)
    study = StudyParameters(table, rounds=2, rows=2000, noise_sd=noise_sd, sites=("a", "b"), pair_rounds=4)
    return learner_for(study).for_site("b")


def largest_move_under_any_pairs(classes):
    """Return the largest norm of one unit's sum under random choices of pairs. A unit is a row or a five-row person.

    The pairs may repeat, join a column with itself, or name a column that does not exist.
    """
    learner = small_learner(classes)
    generator = np.random.default_rng(4)
    moves = []
    table = learner.study.table
    *_, honest = honest_states(learner, generate_rows(table, 300, generator))
    for round_ in [6, 8] * 100:  # round 6 selects pairs, and round 8 fits them
        if generator.random() < 0.5:
            state = dict(hostile_state(honest, generator))
        else:
            state = dict(honest)
        column_limit = generator.choice([1, 8])  # the low limit makes most pairs repeat
        state["model.pair_columns"] = generator.uniform(-1, column_limit, (12, 2))
        for name in ("pairs.scales", "pairs.curve_scales", "pairs.candidates", "pairs.ahead"):
            scale = 10.0 ** generator.integers(-3, 4)
            state[name] = generator.normal(0, scale, state[name].shape)
        count = generator.choice([1, 5])
        unit = Columns(generate_rows(table, count, generator, extreme=0.2).values, weights=np.full(count, 1 / count))
        moves.append(np.linalg.norm(learner.row_sum(round_, state, Split(unit, unit))))
    return np.max(moves)


@pytest.mark.lengthy
@pytest.mark.parametrize("classes", [0, 2])
def test_sensitivity_bound_holds_for_any_model_and_pairs(classes):
    assert sensitivity.measure_sensitivities(small_learner(classes), probes=16).max() <= 1
    assert 0.98 < largest_move_under_any_pairs(classes) <= 1


@pytest.mark.lengthy
def test_search_detects_underestimated_lengths(monkeypatch):
    """The search above can fail: if the norms of the rows' features are 2 % too small, it finds a sum above 1."""
    measure_lengths = PairSums.measure_lengths
    monkeypatch.setattr(PairSums, "measure_lengths", lambda *arguments: 0.98 * measure_lengths(*arguments))
    assert largest_move_under_any_pairs(2) > 1


@pytest.mark.lengthy
@pytest.mark.parametrize("noise_sd", [0.0, 2.0])
@pytest.mark.parametrize("classes", [0, 2])
def test_parent_tolerates_extreme_totals(classes, noise_sd):
    learner = small_learner(classes, noise_sd)
    generator = np.random.default_rng(3)
    for scale in (0.0, 1.0, 1e4, 1e150):
        state = learner.initial_state()
        for round_, planned in enumerate(learner.plan):
            values = scale * generator.normal(size=planned.size)
            state = learner.advance(round_, state, Total(values, learner.study.noise_at(planned.share)))
        assert np.abs(state["model.pair_weights"]).max() < 1e100


@pytest.mark.lengthy
def test_model_is_independent_of_the_choice_of_eigenvectors(monkeypatch):
    _, expected = fit_with_pairs(2)
    eigh = np.linalg.eigh

    def mirrored(matrix):
        """Return another valid eigendecomposition, computed with the coordinates reversed and with flipped signs."""
        values, vectors = eigh(matrix[::-1, ::-1])
        return values, -vectors[::-1]

    monkeypatch.setattr(np.linalg, "eigh", mirrored)
    _, state = fit_sites(sites_with_interactions(), pair_rounds=PAIR_ROUNDS)
    for name, tensor in state.items():
        assert tensor == pytest.approx(expected[name], rel=1e-6, abs=1e-9), name
