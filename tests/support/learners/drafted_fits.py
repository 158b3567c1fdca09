"""Run a study from `site_tables.draft_study` in memory."""

import numpy as np

from fedbucket.learners.kinds import kind_of
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.sums.learner import Total
from fedbucket.tables.rows.columns import Split, read_split


def run_draft(settings, folder, seed=0):
    """Return the final state of a study on the files SITE.csv in `folder`, with seeded noise."""
    kind = kind_of(settings)
    learner = kind.learner
    generator = np.random.default_rng(seed)
    splits = {}
    for site in settings.roster:
        training, held_out = read_split(folder / f"{site}.csv", kind.table, per_person=settings.protects_persons)
        splits[site] = Split(kind.mark_rows(training, site), held_out)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        noise_sd = learner.study.noise_at(planned.share)
        sums = {site: learner.for_site(site).row_sum(round_, state, split) for site, split in splits.items()}
        total = sum(sums.values()) + generator.normal(0, noise_sd, planned.size)
        parts = {site: Total(values, 0.0) for site, values in sums.items()} if kind.table.per_site else {}
        state = learner.advance(round_, state, Total(total, noise_sd, parts=parts))
    return state


def fit_draft(settings, folder, seed=0):
    """Return the estimates of a regression, and its coefficients by term."""
    kind = kind_of(settings)
    estimates = estimate(kind.read_predictor(kind.table, run_draft(settings, folder, seed)))
    return estimates, {coefficient.term: coefficient for coefficient in estimates.coefficients}
