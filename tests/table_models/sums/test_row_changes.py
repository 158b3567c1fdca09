"""A result warns if a table changed during the fit. Neither noise nor an absent site triggers that warning."""

import numpy as np
import pytest

from fedbucket.learners.kinds import kind_of
from fedbucket.protocol import keys
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.sums import Total
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.reader import read_result
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.table_models.sums.row_changes import counts_differ, list_compared_models
from fedbucket.table_models.sums.row_flow import FATES
from tests.support.data.tables import PATIENTS, PRIVACY, TableFederation, patients, schema, table_settings, write_csv
from tests.support.federations.sum_rounds import NO_PRIVACY, run_with_absences

MODELS = {"additive": {}, "glm": {"model": "glm", "glm": {"family": "binomial"}}}
ORIGINAL_ROWS = 1000  # the size of each site's table at the start
TRIALS = 300
NOISE_SD = 5.0


def list_notice_codes(*arguments, **options):
    return [notice.code for notice in run_study(*arguments, **options).notices]


def run_study(folder, model, privacy, rows=ORIGINAL_ROWS, at=-2, absent=(), masked=False):
    """Run a study during which site a's table is replaced, and return the result.

    Args:
        rows: the number of rows in the new table.
        at: the round in which the table is replaced, as an index into the fitting rounds.
        absent: the sites that send nothing in that round.
    """
    table = schema(PATIENTS, **MODELS[model])
    quorum = 3 if masked else 2
    settings = table_settings(rounds=8, quorum=quorum, masked=masked, table=table, privacy=privacy)
    federation = TableFederation(folder, settings)
    fit_rounds = [round_ for round_, planned in enumerate(learner_of(settings).plan) if planned.kind == "fit"]
    refresh_round = fit_rounds[at]

    def refresh(round_):
        """Replace the table in the chosen round, and return the sites that miss this round."""
        if round_ != refresh_round:
            return ()
        write_csv(federation.files["a"], settings.table, patients(rows, np.random.default_rng(0)))
        return absent

    run_with_absences(federation, refresh)
    return read_result(*read_bucket(federation.parent_bucket, "study"))


@pytest.mark.sampled(cases=3)
@pytest.mark.lengthy
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize(
    ("privacy", "rows", "at", "masked"),
    [
        (NO_PRIVACY, ORIGINAL_ROWS, 1, True),
        (NO_PRIVACY, 900, -1, False),
        (PRIVACY, ORIGINAL_ROWS, 4, True),
        (PRIVACY, 2000, 4, False),
    ],
)
def test_a_result_warns_once_if_a_table_changed_its_size(tmp_path, model, privacy, rows, at, masked):
    codes = list_notice_codes(tmp_path, model, privacy, rows, at, masked=masked)
    assert codes.count("changed-rows") == (0 if rows == ORIGINAL_ROWS else 1)


@pytest.mark.lengthy
def test_failed_fit_mentions_a_late_refresh(tmp_path):
    result = run_study(tmp_path, "glm", NO_PRIVACY, rows=900, at=-1)
    assert any("If a table changed in the last rounds" in warning for warning in result.warnings)


@pytest.mark.lengthy
def test_one_more_row_shows_in_an_exact_fit(tmp_path):
    assert "changed-rows" in list_notice_codes(tmp_path, "glm", NO_PRIVACY, rows=ORIGINAL_ROWS + 1, at=1)


@pytest.mark.lengthy
@pytest.mark.parametrize("privacy", [PRIVACY, NO_PRIVACY])
def test_an_absence_has_only_its_own_warning(tmp_path, privacy):
    codes = list_notice_codes(tmp_path, "additive", privacy, absent=["b"])
    assert "missing-sites" in codes
    assert "changed-rows" not in codes


@pytest.mark.lengthy
def test_a_result_opens_without_the_earlier_models(tmp_path):
    settings = table_settings(table=schema(PATIENTS))
    store = TableFederation(tmp_path, settings).run().parent_bucket
    kind = kind_of(settings)
    key = str(keys.Model("study", settings.total_rounds))
    archive = MemoryStore(lambda: 0.0)
    archive.create(key, store.read(key))
    results = kind.read_results(archive, settings.total_rounds)
    assert results == kind.read_results(store, settings.total_rounds)
    # The field is True or None. It is never False, because equal counts do not prove that the rows stayed the same.
    assert results["row_flow"]["rows_changed"] is None


@pytest.mark.parametrize(("shift_in_sds", "alarms"), [(0, 0), (6, TRIALS)])
def test_shift_is_detected_and_noise_is_not(shift_in_sds, alarms):
    learner = learner_of(table_settings(rounds=12, table=schema(PATIENTS)))
    fit_rounds = [index for index, planned in enumerate(learner.plan) if planned.kind == "fit"]
    last_unchanged_round = fit_rounds[5]
    # These are the numbers of the earlier models whose row counts are compared with those of the final model.
    compared_models = list_compared_models(learner.plan, len(learner.plan))
    random = np.random.default_rng(0)
    alarm_count = 0
    initial_state = learner.initial_state()
    for _ in range(TRIALS):
        states = {fit_rounds[0]: initial_state}
        for round_ in fit_rounds:
            # One count per reason for leaving a row out, and lastly the count of used rows.
            # Only changes matter, so the true counts start at 0. The unit is one standard deviation of the noise.
            counts = random.standard_normal(len(FATES))
            if round_ > last_unchanged_round:
                counts[-1] += shift_in_sds
            states[round_ + 1] = learner.step(round_, states[round_], Total(NOISE_SD * counts, NOISE_SD))
        final_state = states[fit_rounds[-1] + 1]
        if any(counts_differ(states[model], final_state) for model in compared_models):
            alarm_count += 1
    assert alarm_count == alarms
