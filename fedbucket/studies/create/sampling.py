"""Choose the sampling probability (`share`) of a private study for `fedbucket new`, and write it into the settings."""

from importlib.util import find_spec

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.sampling import PROPOSED_SHARE, calibrate_rounds
from fedbucket.studies.create.settings_text import format_lines

MIN_SAMPLED = 10_000  # declared examples; below this, full batches are cheap and sampling costs accuracy
_SHARES = (0.1, 0.2, 0.3, 0.5)
_MIN_PASSES = 10  # expected passes over the data, in all rounds together
_MAX_EPSILON_RATIO = 1.5  # the factor by which sampling may raise the ε that holds if secure aggregation fails
_CALIBRATION_COMMENT = (
    "# The rest of this section is computed. Delete it if you change ε, the share, the rounds or who must answer."
)


def format_sampling(settings: FederationSettings, share: float | None) -> str:
    """Return the lines that add sampling to the [privacy] section of a full-batch study; raises SettingsError.

    Args:
        share: the share of the examples in each round; 1 for no sampling, and None to use `propose_share`.
    """
    text = ""
    if share is None:
        share = propose_share(settings)
        text = f"{PROPOSED_SHARE} = {share}   # lets `start` choose the sampling again for a consortium\n"
    if not 0 < share <= 1:
        raise SettingsError("sampling probability", [f"expected a share above 0 and at most 1, got {share!r}"])
    if share < 1:
        text += format_lines("privacy", {"sampling_probability": share})
        text += f"{_CALIBRATION_COMMENT}\n"
        text += format_lines("privacy", calibrate_rounds(settings, share))
    return text


def propose_share(settings: FederationSettings) -> float:
    """Return the sampling probability to propose for a full-batch study, or 1 for no sampling.

    It is the smallest of `_SHARES` that gives enough passes over the data, and does not raise the ε that holds if
    secure aggregation fails by more than the factor `_MAX_EPSILON_RATIO`. No sampling is proposed for fewer than
    `MIN_SAMPLED` examples, or if dp_accounting is not installed.
    """
    examples = sum(entry.examples for entry in settings.client)
    if examples < MIN_SAMPLED or find_spec("dp_accounting") is None:
        return 1.0
    unsampled_epsilon = epsilon_if_masks_fail(settings)
    for share in _SHARES:
        if share * settings.rounds < _MIN_PASSES:
            continue
        if unsampled_epsilon is None:  # no noise is shared, so ε does not depend on secure aggregation
            return share
        if calibrate_rounds(settings, share)["epsilon_if_masks_fail"] <= _MAX_EPSILON_RATIO * unsampled_epsilon:
            return share
    return 1.0
