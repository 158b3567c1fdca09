"""The coordinate-wise median (Yin et al. 2018, definition 1)."""

from fedbucket.aggregator.strategies.decision import Decision, Inputs
from fedbucket.aggregator.strategies.robust import median_of
from fedbucket.protocol.settings import Median


def decide(strategy: Median, inputs: Inputs) -> Decision:
    """Return the median of all updates."""
    return Decision(median_of(inputs.files))
