"""The parent's work in a fitting round of boosted trees.

Each completed fitting round is one *step*, which makes every unfinished tree one level deeper. The parent also adapts
the learning rate, and decides from the held-out loss how many steps the model keeps (early stopping).
"""

from typing import NamedTuple

import numpy as np

from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.sums import State
from fedbucket.table_models.trees.forest import UNUSED, Forest, pack_sides, round_increments
from fedbucket.table_models.trees.histograms import LOSSES, open_leaves, split_histograms
from fedbucket.table_models.trees.schedule import Schedule
from fedbucket.table_models.trees.splitting import NodeSplit, choose_splits
from fedbucket.table_models.trees.state import HELD_OUT, TRAINING, TreesState
from fedbucket.tables.rows.encoding import Floats

_SPLIT_TENSORS = ("columns", "leaves", "steps", "sides", "increments", "weights", "gains")
# The learning rate is adapted so that the loss falls by this share of the decrease that the gradient predicts for a
# step. With a perfect line search on a quadratic loss, the share would be ½.
_TARGET_DECREASE_SHARE = 0.55
_MAX_RATE_FACTOR = 1.5  # the rate grows by at most this factor per step
_MAX_SLOWDOWN = 64  # the rate never falls below the scheduled rate divided by this
_MIN_HELD_OUT = 20  # early stopping needs at least this many held-out rows


class _Losses(NamedTuple):
    """The number of training or held-out rows, and their summed loss after and before the last step."""

    rows: float
    loss: float
    earlier_loss: float


def initial_progress(schedule: Schedule) -> dict[str, Floats]:
    """Return the tensors that track the fit. `TreesState` describes them."""
    return {
        "model.fitted_rounds": np.zeros(1),
        "model.kept_steps": np.zeros(1),
        "model.losses": np.zeros((schedule.rounds, 2)),
        "model.measured": np.zeros(2),  # the number of points in the training and in the held-out loss curve
        "fit.rate": np.array([schedule.rate]),
        "fit.promised": np.zeros(1),  # the decrease in loss per row that the gradient predicted for the last step
    }


def count_steps(schedule: Schedule, state: State, name: str = "fitted_rounds") -> int:
    """Return the tensor "fitted_rounds" or "kept_steps" as a valid step count. The parent's number is not trusted."""
    return int(np.clip(state[f"model.{name}"][0], 0, schedule.rounds))


def grow(table: Table, schedule: Schedule, state: State, total: Floats) -> State:
    """Return the tensors that a step changes, from the losses and histograms of all clients."""
    step = count_steps(schedule, state)
    # `total` has two loss summaries of `LOSSES` numbers each, followed by the histograms.
    training = _Losses(*total[:LOSSES])
    held_out = _Losses(*total[LOSSES : 2 * LOSSES])
    histograms = total[2 * LOSSES :]
    if training.rows < 1:
        return {}

    rate = _adapt_rate(schedule, state, training, has_squared_loss=not table.classes)
    forest = Forest.from_state(schedule, state, step)
    growths = schedule.growths(step)  # the unfinished trees, each with the columns drawn for its splits
    grown = {name: state[f"model.{name}"].copy() for name in _SPLIT_TENSORS}
    is_category = [isinstance(column, Category) for column in table.features.values()]
    predicted_decrease = 0.0
    for growth, by_column in zip(growths, split_histograms(schedule, growths, histograms), strict=True):
        leaves = open_leaves(forest, growth, step)
        if not len(leaves):
            continue
        # A histogram has the shape (channels, `growth.nodes`, bins), where a channel is one kind of sum, such as the
        # residuals. The tree may have fewer leaves to split than there is room for, so drop the unused nodes.
        open_nodes = [sums[:, : len(leaves)] for sums in by_column]
        is_root = growth.nodes == 1  # every deeper level has room for several nodes
        is_drawn_column_category = [is_category[column] for column in growth.columns]
        for split in choose_splits(open_nodes, is_drawn_column_category, schedule.outputs):
            # `split.values` has each side's Newton update, and `split.own_value` that of the undivided node. A node
            # below the root was already updated by the split that created it, so its sides add only the difference.
            values = split.values if is_root else split.values - split.own_value
            increments = round_increments(rate * values)
            # `split.place` is the position of the split's column among the drawn columns.
            _append_split(grown, growth.tree, split, growth.columns[split.place], leaves[split.node], step, increments)
            predicted_decrease += float((increments * split.residuals).sum())

    progress = _record_losses(state, step, training, held_out)
    progress |= {"fit.rate": np.array([rate]), "fit.promised": np.array([predicted_decrease / training.rows])}
    return {f"model.{name}": tensor for name, tensor in grown.items()} | progress


def _append_split(
    tensors: dict[str, Floats], tree: int, split: NodeSplit, column: int, leaf: int, step: int, increments: Floats
) -> None:
    """Write a split into the first unused entry of its tree, in each of `tensors`."""
    index = np.count_nonzero(tensors["columns"][tree] != UNUSED)
    tensors["columns"][tree, index] = column
    tensors["leaves"][tree, index] = leaf
    tensors["steps"][tree, index] = step
    tensors["sides"][tree, index] = pack_sides(split.goes_right, words=tensors["sides"].shape[2])
    tensors["increments"][tree, index] = increments
    tensors["weights"][tree, index] = split.weights
    tensors["gains"][tree, index] = split.gain


def _adapt_rate(schedule: Schedule, state: State, training: _Losses, has_squared_loss: bool) -> float:
    """Return this step's learning rate, adapted to how much the previous step lowered the loss.

    All growing trees correct the same residuals. If there are few columns, or a few dominant columns, the trees make
    the same correction and together overshoot. The loss then falls by less than the gradient predicted.
    """
    rate = TreesState(state).rate
    predicted_decrease = TreesState(state).predicted_decrease
    if has_squared_loss:
        predicted_decrease *= 2  # the slope of a squared error is twice its residual
    if predicted_decrease <= 0:
        return rate
    actual_decrease = (training.earlier_loss - training.loss) / training.rows
    # A quadratic loss falls by a × rate − b × rate², and the gradient predicts only the first term. The share of the
    # prediction that is lost, b × rate / a, is proportional to the rate. Rescale the rate so that this share becomes
    # 1 − `_TARGET_DECREASE_SHARE`.
    lost_share = 1 - actual_decrease / predicted_decrease
    lost_share = max(lost_share, 1e-9)  # keeps the divisor positive if the loss fell at least as much as predicted
    factor = min(_MAX_RATE_FACTOR, (1 - _TARGET_DECREASE_SHARE) / lost_share)
    return float(np.clip(rate * factor, schedule.rate / _MAX_SLOWDOWN, schedule.rate))


def _record_losses(state: State, step: int, training: _Losses, held_out: _Losses) -> dict[str, Floats]:
    """Return the updated training and held-out loss curves, and the number of steps to keep.

    Each new point is the previous point plus the change in loss. The losses before and after a step are measured in
    the same round, on the same rows, so a client that misses a round causes no jump in the curve.
    """
    losses = TreesState(state).losses.copy()  # shape (rounds, 2), with the columns TRAINING and HELD_OUT
    measured_steps = TreesState(state).measured_steps.copy()

    def extend_curve(column: int, sums: _Losses) -> None:
        if measured_steps[column] == 0:  # the curve starts at the first measured loss
            losses[:, column] = sums.earlier_loss / sums.rows
        # Entry k is the loss after k steps. Move the later entries too, so that the next point starts from this one.
        losses[step:, column] += (sums.loss - sums.earlier_loss) / sums.rows
        measured_steps[column] = step + 1

    if training.rows >= 1:
        extend_curve(TRAINING, training)
    if held_out.rows >= _MIN_HELD_OUT:
        extend_curve(HELD_OUT, held_out)

    best_step = step
    has_held_out_curve = measured_steps[HELD_OUT] != 0
    if step > 0 and has_held_out_curve:
        held_out_losses = losses[1 : step + 1, HELD_OUT]  # without entry 0, because at least one step is kept
        newest_first = np.flip(held_out_losses)  # `argmin` takes the first minimum, and the latest should win a tie
        steps_since_best = int(newest_first.argmin())
        best_step = step - steps_since_best
    # The step just taken has no measured loss yet. Keep it too, if the latest measured step is the best.
    kept_steps = step + 1 if best_step == step else best_step
    return {
        "model.losses": losses,
        "model.measured": measured_steps,
        "model.fitted_rounds": np.array([step + 1.0]),
        "model.kept_steps": np.array([float(kept_steps)]),
    }
