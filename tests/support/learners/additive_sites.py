"""Studies of the additive model in memory, in which each site sums its own rows."""

import numpy as np

from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.additive.kind import AdditiveKind
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, columns_of, table_of

INPUTS = {"age": NUMERIC, "dose": NUMERIC, "noise": NUMERIC, "ward": {"kind": "category", "levels": ["a", "b", "c"]}}


def draw(count, seed, classes=2, level=0.0, mean_age=0.0, interaction=0.0):
    """Return rows whose score is level + dose + interaction × age × (dose + 1.5 × [ward is c]) + logistic noise.

    The target is the score, cut into `classes` classes. If `classes` is 0, the target is the score itself.
    The column "noise" is an input without any effect.
    """
    generator = np.random.default_rng(seed)
    age, dose, noise = generator.normal([mean_age, 0, 0], 1, (count, 3)).T
    ward = generator.integers(3, size=count)
    ward_term = np.where(ward == 2, 1.5, 0)
    interaction_effect = interaction * age * (dose + ward_term)
    score = level + dose + interaction_effect + generator.logistic(size=count)
    target = score
    if classes:
        class_boundaries = range(classes - 1)
        target = np.digitize(score, class_boundaries)
    return columns_of(age=age, dose=dose, noise=noise, ward=ward, y=target)


def fit_sites(sites, classes=2, noise_sd=1.3, pair_rounds=0, site_effects=True, absent=lambda round_, kind: ()):
    """Fit the additive model, and return it with its tensors. The training rows also serve as held-out rows.

    Args:
        sites: each site's rows, by the site's name.
        absent: given a round's number and kind, returns the sites that miss the round.
    """
    table = table_of(INPUTS, classes, method=2, site_effects=site_effects)
    row_count = sum(map(len, sites.values()))
    study = StudyParameters(
        table, rounds=15, rows=row_count, noise_sd=noise_sd, sites=tuple(sites), pair_rounds=pair_rounds
    )
    learner = learner_for(study)
    state = learner.initial_state()
    generator = np.random.default_rng(0)
    site_learners = {site: learner.for_site(site) for site in sites}
    for round_, planned in enumerate(learner.plan):
        missing = tuple(absent(round_, planned.kind))
        round_noise_sd = learner.study.noise_at(planned.share)
        present = {site: site_rows for site, site_rows in sites.items() if site not in missing}
        values = sum(
            site_learners[site].row_sum(round_, state, Split(site_rows, site_rows))
            for site, site_rows in present.items()
        )
        coverage = sum(map(len, present.values())) / row_count
        noise = generator.normal(0, round_noise_sd, planned.size)
        total = Total(values + noise, round_noise_sd, coverage, absent=missing)
        state = learner.advance(round_, state, total if present else None)  # None is a void round
    return AdditiveKind.load(TableModelFile(table, state, "a test"), "the model"), state
