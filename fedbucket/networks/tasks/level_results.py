"""Report how the level rounds (`protocol.level`) have moved a regression, and whether its totals may be used."""

from collections.abc import Iterator, Sequence
from typing import Any

from fedbucket.learners.results.lenient import as_mapping, as_number
from fedbucket.protocol.level import Level, OutputLevel
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Numeric
from fedbucket.wording import format_compact, series

LEVEL_SHIFTS = "level_shifts"  # a field of the results

# Relative to the targets' mean size:
_MAX_NOISE = 0.06  # three times this is still under a fifth
_MAX_FAR_PART = 0.1

_NOT_TO_BE_USED = "are not to be used: they can be far too low or too high."
_REMEDY = (
    "Correct the predictions by the observed mean at a site. A new study needs more examples or a larger ε, or, for a "
    "table, the additive model."
)


def read_shifts(level: Level, settings: FederationSettings) -> list[dict[str, float]]:
    """Return each output's shift and its noise, in the targets' unit; nothing unless a round has summed residuals."""
    if not any(output.rounds for output in level.outputs):
        return []
    unit = 1.0
    target = settings.table and settings.table.columns[settings.table.target]
    if isinstance(target, Numeric) and target.range is not None:  # it is scaled to [−1, 1]
        unit = (target.range[1] - target.range[0]) / 2
    return [{"shift": unit * output.shift, "noise_sd": unit * output.shift_noise_sd} for output in level.outputs]


def describe_shifts(shifts: Sequence[Any]) -> str:
    """Return the sentence for the methods paragraph."""
    figures = []
    for entry in map(as_mapping, shifts):
        shift, noise_sd = (
            format_compact(float(f"{as_number(entry.get(name)) or 0:.3g}")) for name in ("shift", "noise_sd")
        )
        figures.append(f"{shift} (noise SD {noise_sd})")
    return f"The last training rounds summed the clipped residuals within ε, and moved the output by {series(figures)}."


def warn_of_totals(level: Level) -> Iterator[Notice]:
    """Yield a warning for each reason why the totals of a final model's predictions cannot be trusted."""
    doubts = [_find_doubt(output) for output in level.outputs or (OutputLevel(),)]
    for doubt in dict.fromkeys(filter(None, doubts)):
        subject = "Totals and means of the predictions"
        if len(doubts) > 1:
            numbers = [str(number) for number, own in enumerate(doubts) if own == doubt]
            subject = f"Totals and means of output {series(numbers)} (counted from 0)"
        yield Notice("miscalibrated", f"{subject} {_NOT_TO_BE_USED}", doubt, _REMEDY)


def _find_doubt(output: OutputLevel) -> str | None:
    if not output.rounds:
        return (
            "Clipping shortens large residuals, and the study could not measure them. That needs enough examples and "
            "rounds, fedbucket's own trainer, a squared error, and one last linear layer whose bias moves the "
            "predictions directly."
        )
    size = output.size + abs(output.clear_far)
    if abs(output.clear_far) > _MAX_FAR_PART * size:
        return "Much of the total lies in a few residuals beyond the bound at which they were clipped."
    if output.shift_noise_sd > _MAX_NOISE * size:
        return "The noise hides the total."
    if abs(output.far) > max(_MAX_FAR_PART * size, output.far_noise_sd):  # too uncertain to add, too large to ignore
        return "The noise may hide a few large residuals with much of the total."
    return None
