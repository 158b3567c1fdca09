"""A table that is too large for memory is read in *blocks* of rows. The results must equal those in memory.

A learner declares with `adds_up` that it supports blocks. A cloud function (`is_function`) always works in memory.
"""

from functools import cache, partial
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from fedbucket.comparisons.evaluators.choice import evaluator_of
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol.errors import LimitExceeded, TaskError
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.sums import Total
from fedbucket.table_models.regression.exact import ExactLearner
from fedbucket.table_models.statistics.exact import ExactStatisticsLearner
from fedbucket.table_models.sums.learner import SumLearner
from fedbucket.table_models.sums.plans import learner_of, sum_kind_of
from fedbucket.table_models.sums.scale import find_block_obstacle, judge_size
from fedbucket.table_models.sums.table_sums import TableSums
from fedbucket.table_models.sums.wide_sums import DIGITS, narrow
from fedbucket.tables.blocks.table import BlockRows, MemoryRows
from fedbucket.tables.rows import parsing
from fedbucket.ui.cli import main
from tests.support.data.blocks import client_with, sum_round, use_tiny_blocks, visits, write_parts
from tests.support.data.tables import NUMERIC, schema, table_settings

pytestmark = pytest.mark.lengthy

GLM = "--model glm --input age --input ward"
SURVIVAL = "--time months --event y=1"
# The options of `fedbucket new` for studies that support blocks (PROPOSED), and for studies that do not (IN_MEMORY).
# An empty `--person=` means that the table has no person column.
PROPOSED = {
    "additive": "--target y --person= --pairs --site-effects",
    "additive by person": "--target y --person id --include age>50",
    "exact additive": "--target months --person= --no-privacy",
    "trees": "--target y --model trees --no-privacy --person=",
    "GLM by person": f"{GLM} --target y --person id --site-effects",
    "exact GLM by person": f"{GLM} --target y --person id --no-privacy --per-site --main-input age",
    "exact GLM of few events": f"{GLM} --target rare --site-effects --no-privacy --person=",
    "survival": f"{SURVIVAL} --input age --person=",
    "curves": f"{SURVIVAL} --group ward --input= --no-privacy --person=",
    "validation": "--validate-column risk --event y=1 --person id --by ward",
    "exact validation": "--validate-column risk --event y=1 --person= --no-privacy --per-site",
    "exact validation of numbers": "--validate-column age --target months --person= --no-privacy",
    "survival validation": f"--validate-column risk {SURVIVAL} --horizon 9 --person=",
}
IN_MEMORY = {
    "exact Cox": f"{SURVIVAL} --input age --no-privacy --person=",
    "exact survival validation": f"--validate-column risk {SURVIVAL} --horizon 9 --no-privacy --person=",
}
BASELINE = schema({"age": NUMERIC}, model="statistics", method=2, baseline={"by": "y"})
# Further studies that support blocks, given directly as settings.
WRITTEN = {
    "baseline table": {"table": BASELINE},
    "exact baseline table": {"table": BASELINE, "privacy": {"mechanism": "none"}},
    "counts": {"table": schema({"age": NUMERIC}, model="counts", method=2)},
}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """Write the tables of the sites a and b, and return the path of b's table."""
    folder = tmp_path_factory.mktemp("sites")
    write_parts(folder / "a", visits(1))
    return write_parts(folder / "b", visits())


@pytest.fixture(scope="module")
def study(source):
    @cache
    def propose(name):
        if name in WRITTEN:
            return table_settings(rounds=1, **WRITTEN[name])
        folder = source.with_name(name.lower().replace(" ", "-"))
        sites = [str(source.with_name("a")), str(source)]
        result = CliRunner().invoke(main, ["new", str(folder), "--from", *sites, *(PROPOSED | IN_MEMORY)[name].split()])
        assert result.exit_code == 0, result.output
        return read_federation(folder / "federation.toml")

    return propose


@pytest.fixture(autouse=True)
def block_folder(monkeypatch, tmp_path):
    """Make even small tables use blocks, and return the folder of the block files."""
    return use_tiny_blocks(monkeypatch, tmp_path)


def innermost(learner):
    """Return a learner without its wrappers."""
    if hasattr(learner, "learner"):
        return innermost(learner.learner)
    return learner


def read_digits(learner, round_, total):
    """Decode the fixed-point digits at the start of an exact sum (see `wide_sums`), after checking their range."""
    inner = innermost(learner)
    if type(inner) is ExactLearner:
        digit_count = inner.plan[round_].size
    elif type(inner) is ExactStatisticsLearner:
        digit_count = 3 * 3 * DIGITS  # 3 moments of `age`, for 3 sets of rows: all rows, and the two groups
    else:
        return total
    # With per-site results, an exact upload has two sums: one for the overall result, and one for the site's own.
    sums = np.split(total, 2 if learner.study.table.per_site else 1)
    decoded = []
    for part in sums:
        digits, plain_values = np.split(part, [digit_count])
        assert np.abs(digits).max() < 2**15  # a digit has 30 bits, and is scaled by 2⁻¹⁵
        decoded.append(np.append(narrow(digits), plain_values))
    return np.concatenate(decoded)


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("name", [*PROPOSED, *WRITTEN])
def test_the_sum_over_blocks_is_the_sum_in_memory(study, source, name):
    settings = study(name)
    client = client_with(source, id="b")
    on_blocks = TableSums(client, Path(), cache=None)
    in_memory = TableSums(client, Path(), cache=source, is_function=True)
    assert isinstance(on_blocks.read(settings).rows, BlockRows)
    assert isinstance(in_memory.read(settings).rows, MemoryRows)
    learner = learner_of(settings)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        if name == "trees" and round_ > 8 and not planned.held_out:
            continue  # to save time: later boosting rounds repeat the same computation
        block_sum = sum_round(on_blocks, settings, round_, state)
        memory_sum = sum_round(in_memory, settings, round_, state)
        actual = read_digits(learner, round_, block_sum)
        expected = read_digits(learner, round_, memory_sum)
        np.testing.assert_allclose(actual, expected, rtol=1e-11, atol=1e-9, err_msg=f"round {round_}")
        state = learner.advance(round_, state, Total(memory_sum, learner.study.noise_at(planned.share)))


def test_comparison_covers_every_learner_that_adds_up(study):
    def descendants(kind):
        classes = {kind}
        for child in kind.__subclasses__():
            classes |= descendants(child)
        return classes

    compared = set()
    for name in [*PROPOSED, *WRITTEN]:
        learner = learner_of(study(name))
        compared.add(type(innermost(learner)))
    block_learners = {kind for kind in descendants(SumLearner) if kind.adds_up and "tests" not in kind.__module__}
    assert block_learners <= compared


@pytest.mark.parametrize(
    ("name", "is_function", "reason"),
    [
        ("exact Cox", False, "risk sets"),
        ("exact survival validation", False, "concordance"),
        ("additive by person", False, "set `person`"),
        ("additive", True, "as a job"),
    ],
)
def test_a_study_that_stays_in_memory_says_why(study, source, monkeypatch, name, is_function, reason):
    settings = study(name)
    # `state` makes this a deployed client. Unlike a local trial, it uses blocks by person only if its own settings name
    # the person column.
    client = client_with(source, state="file:///unused")
    assert reason in str(judge_size(source, settings, client, is_function))
    monkeypatch.setattr(parsing, "MAX_VALUES", 1000)
    with pytest.raises(LimitExceeded, match=reason):
        sum_round(TableSums(client, Path(), cache=None, holdout_key=b"k", is_function=is_function), settings)


def test_blocks_by_person_need_the_declared_column(study, source):
    settings = study("additive by person")
    assert find_block_obstacle(settings, client_with(source, state="file:///unused", person="id")) is None
    assert "'ward'" in find_block_obstacle(settings, client_with(source, state="file:///unused", person="ward"))


def open_on_blocks_and_in_memory(settings, client):
    accesses = SiteAccess(client, Path()), SiteAccess(client, Path("other"), is_function=True)
    return map(sum_kind_of(settings).open_site, accesses)


@pytest.mark.parametrize("name", ["exact additive", "exact GLM by person", "exact validation", "exact baseline table"])
@pytest.mark.parametrize("person", [None, "id"])
def test_min_rows_and_warnings_cover_the_whole_site(study, source, name, person):
    on_blocks, in_memory = open_on_blocks_and_in_memory(study(name), client_with(source, min_rows=5, person=person))
    assert on_blocks.list_cells() == in_memory.list_cells()
    assert on_blocks.list_input_warnings() == in_memory.list_input_warnings()
    assert on_blocks.count_summed_rows() == in_memory.count_summed_rows()


def test_a_cell_is_refused_by_its_size_in_all_blocks(study, source):
    """The site has three rows with the rare outcome. `min_rows` applies to that total, and not to each block."""
    settings = study("exact GLM of few events")
    assert sum_round(TableSums(client_with(source, min_rows=3), Path(), cache=None), settings).any()
    with pytest.raises(TaskError, match=r"three\srows with rare"):
        sum_round(TableSums(client_with(source, min_rows=4), Path(), cache=None), settings)


@pytest.mark.parametrize("name", ["additive by person", "exact additive"])
def test_block_site_scores_all_held_out_rows_and_cleans_up(study, source, block_folder, name):
    settings = study(name)
    sites = open_on_blocks_and_in_memory(settings, client_with(source))
    on_blocks, in_memory = map(partial(evaluator_of, sum_kind_of(settings)), sites)
    model, _ = on_blocks.fit_rival()
    assert on_blocks.sampled_share < in_memory.sampled_share == 1
    assert on_blocks.score(model).metrics == pytest.approx(in_memory.score(model).metrics)
    assert on_blocks.score_constant().metrics == pytest.approx(in_memory.score_constant().metrics)
    del on_blocks
    assert list(block_folder.rglob("*.block")) == []
