"""What the additive model knows about its inputs: which ranges the noise hides, and how common unusable cells were."""

from collections.abc import Collection

import numpy as np

from fedbucket.learners.prediction.hidden_ranges import is_hidden
from fedbucket.learners.prediction.input_check import UsualShares
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.nodes import KNOTS
from fedbucket.wording import series

_TAIL_SHARE = 0.005  # what a learned range can leave out even without noise
_MAX_NOISE_SHARE = 0.15


def list_hidden_ranges(model: AdditiveModel) -> list[str]:
    """Return the numeric inputs whose learned range holds nothing but 0."""
    ranges = zip(model.terms, model.ranges.tolist(), strict=False)  # the last range is the target's
    learned = {term.name: ends for term, ends in ranges if term.column.kind == "numeric" and not term.column.range}
    return [name for name, ends in learned.items() if is_hidden(*ends)]


def warn_of_hidden_ranges(model: AdditiveModel, is_private: bool) -> list[Notice]:
    """Return one warning that names the inputs without a range, if there are any."""
    names = series([repr(name) for name in list_hidden_ranges(model)])
    if not names:
        return []
    sentence = f"The noise hides the range of {names}." if is_private else f"No range was found for {names}."
    detail = "Too few values are neither 0 nor missing, so the model ignores their size, and no curve is drawn."
    return [Notice("doubtful-column", sentence, detail, "Give such a column a range in the study's settings.")]


def measure_missing_numbers(model: AdditiveModel) -> dict[str, float]:
    """Return each numeric input's share of missing values, by its quoted name. The counts are already denoised."""
    numbers = [term for term in model.terms if term.column.kind == "numeric"]
    return {repr(term.name): float(term.shares(model.mass)[-1]) for term in numbers}


def estimate_usual_shares(model: AdditiveModel, closed: Collection[str], noise_rows: float) -> UsualShares:
    """Return the largest shares of unusable cells that agree with the training rows.

    Args:
        closed: the categories in which training found no unlisted values.
        noise_rows: how many rows the noise can hide in a column's histogram.
    """
    usual = {}
    for term, (low, high) in zip(model.terms, model.ranges, strict=False):
        shares = term.shares(model.mass)
        noise_share = min(noise_rows / max(model.mass[term.nodes].sum(), 1.0), _MAX_NOISE_SHARE)
        if isinstance(term.column, Category):
            if "" in term.column.levels:
                empty_share = float(np.clip(shares[term.column.levels.index("")], 0, 1))
                usual[term.name, "empty"] = empty_share + (1 - empty_share) * noise_share / 2
            if term.name not in closed:
                usual[term.name, "unknown"] = usual[term.name, "missing"] = float(shares[-1])
            continue
        if term.column.missing == "column" and not term.is_offset:
            usual[term.name, "missing"] = float(shares[-1] + noise_share / 2)  # one count, unlike a tail
        knots = term.knots(model.knots)
        counted_outside = shares[:KNOTS][(knots < low) | (knots > high)].sum()
        usual[term.name, "outside"] = float(counted_outside + noise_share + _TAIL_SHARE)
    return usual
