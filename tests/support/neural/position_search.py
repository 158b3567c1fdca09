"""A random search for rows that affect other rows, with weights that magnify rounding errors.

A kernel's rounding can depend on a row's position in its batch. Fedbucket therefore gives each row a slot, a position
that it keeps when another row is removed. Each comparison removes one row, once with slots and once without them. The
second case is the control, which is expected to leak.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import SimpleNamespace

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from fedbucket.client.privacy.secret_slots import Slots, count_slots, random_slots
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.user_task.task import Task
from tests.support.neural.cancelling import draw_cancelling_case, without_allowance
from tests.support.neural.clipped import clipped_gradient_sum, ordered_slots, slots_without_row, use_float32_sums
from tests.support.neural.position_models import BODIES
from tests.support.neural.uneven import uneven_rounding

DISTINCT_ROWS = 4  # few suffice, because the search is about their positions
# Each comparison draws one entry from each of these tuples. A repeated entry is drawn more often.
MICRO_BATCHES = (1, 16, 48, 64, 100, 1024)
COPY_RANGES = ((5, 40), (5, 40), (5, 40), (100, 400))  # the fewest and the most copies of each distinct row
DTYPES = (torch.float32, torch.float32, torch.float32, torch.float64)
THREADS = (1, 2, 16)
SCALES = (1e-30, 1.0, 1e9, 1e9, 1e12)  # the scales of the last layer's weights: negligible, ordinary, and magnifying
OUTLIER_FACTORS = (1.0, 1e30, math.nan, 1e-42)  # the removed row is multiplied by one of these
# In clip norms. The control must exceed this value, to show that the search can detect a leak on this machine.
CONTROL = 5.0
MAX_CONTROL_ATTEMPTS = 200  # the search stops waiting for such a control after this many comparisons
UNEVEN_SHARE = 1 / 3  # the share of comparisons in which rounding is forced to depend on a row's position
FLOAT32_SHARE = 1 / 2  # the share of comparisons that add gradients in float32, as is done for large models
SPARSE_SHARE = 1 / 2  # the share of comparisons in which a third of the slots are empty, as under DP-SGD
CONTROL_MICRO_BATCH = 64  # at this size, rounding depends on a row's position on most processors
MAX_MOVEMENT = 1.001  # the most that one row may move the gradient sum, in clip norms, with a margin for rounding
CANCELLING = "cancelling_terms"
CANCELLING_CASES = 8  # per comparison, because only some cases exceed the bound without the allowance


@dataclass(frozen=True)
class RowEffect:
    """The effect of removing one row. The privacy guarantee needs `movement` and `count` to be at most 1.

    Attributes:
        layer: the kind of layer.
        movement: the change of the sum of clipped gradients, in clip norms.
        count: the change of the number of correct predictions.
        control: the change of the sum without slots, where all later rows move up by one position. For `CANCELLING`,
            the change without the allowance for cancelling terms.
    """

    layer: str
    movement: float
    count: int
    control: float


def search(seed: int, device: str = "cpu") -> Iterator[RowEffect]:
    """Yield comparisons forever. The seed determines them, apart from the rounding of the machine's kernels."""
    draw = Random(seed)
    while True:
        yield compare_cancelling(draw, device)
        for layer in BODIES:
            with uneven_rounding(draw.random() < UNEVEN_SHARE), use_float32_sums(draw.random() < FLOAT32_SHARE):
                compared = compare(draw, layer, device)
            yield compared


def compare(draw: Random, layer: str, device: str) -> RowEffect:
    """Draw a model, rows and slots at random, and measure the effect of removing one row."""
    torch.manual_seed(draw.getrandbits(32))
    model, x, y = adversarial_case(draw, layer, draw.choice(SCALES))
    dtype = draw.choice(DTYPES)
    model = model.to(device, dtype)
    x = x.to(device, dtype)
    y = y.to(device)
    torch.set_num_threads(draw.choice(THREADS))
    row_count = len(x)
    removed_row = draw.randrange(row_count)
    uniforms = np.random.default_rng(draw.getrandbits(32)).random
    spare_slots = row_count // 2 if draw.random() < SPARSE_SHARE else 0
    slots = random_slots(row_count, count_slots(row_count + spare_slots), uniforms)
    with_outlier = x.clone()
    with_outlier[removed_row] *= draw.choice(OUTLIER_FACTORS)
    micro_batch = draw.choice(MICRO_BATCHES)
    is_other_row = torch.arange(row_count, device=device) != removed_row

    def movement(x: Tensor, slots: Slots, neighbour_slots: Slots, size: int) -> float:
        full_sum = _flat_clipped_sum(model, x, y, slots, size)
        neighbour_sum = _flat_clipped_sum(model, x[is_other_row], y[is_other_row], neighbour_slots, size)
        return float((full_sum - neighbour_sum).norm())

    slots_after_removal = slots_without_row(slots, removed_row)
    moved = movement(with_outlier, slots, slots_after_removal, micro_batch)
    # The control packs the rows in order into the same number of slots, so the removal shifts every later row.
    control = movement(
        x, ordered_slots(row_count), ordered_slots(row_count - 1, declared=row_count), CONTROL_MICRO_BATCH
    )
    correct_before = _count_correct_predictions(model, with_outlier, y, slots)
    correct_after = _count_correct_predictions(model, x[is_other_row], y[is_other_row], slots_after_removal)
    return RowEffect(layer, moved, abs(correct_before - correct_after), control)


def compare_cancelling(draw: Random, device: str) -> RowEffect:
    """Measure the largest effect of removing one row from a wide layer whose terms cancel."""
    torch.set_num_threads(draw.choice((1, 2)))
    cases = [draw_cancelling_case(draw, device) for _ in range(CANCELLING_CASES)]
    movement = max(case.measure_movement() for case in cases)
    with without_allowance():
        control = max(case.measure_movement() for case in cases)
    return RowEffect(CANCELLING, movement, count=0, control=control)


def collect_comparisons(
    seconds: float, comparisons: Iterator[RowEffect], clock: Callable[[], float]
) -> list[RowEffect]:
    """Collect comparisons for `seconds`, and then until both controls exceed their bounds or the attempts run out."""
    end = clock() + seconds
    results = [next(comparisons)]

    def awaits_control() -> bool:
        slots_matter = any(effect.control > CONTROL for effect in results if effect.layer != CANCELLING)
        allowance_matters = any(effect.control > MAX_MOVEMENT for effect in results if effect.layer == CANCELLING)
        return not (slots_matter and allowance_matters) and len(results) < MAX_CONTROL_ATTEMPTS

    while clock() < end or awaits_control():
        results.append(next(comparisons))
    return results


def adversarial_case(draw: Random, layer: str, scale: float) -> tuple[nn.Module, Tensor, Tensor]:
    """Return a model whose outputs are pure rounding error, and copies of a few distinct rows with their targets.

    The last layer is orthogonal to the features of every distinct row, so in exact arithmetic all outputs are 0.
    To build such a model, a parent only needs to guess what rows look like.

    Args:
        layer: the key in `BODIES` of the layer that computes the features.
        scale: the scale of the last layer's weights, which magnifies rounding errors.
    """
    tokens = draw.randint(5, 40)
    width = draw.randint(4, 40)
    body = nn.Sequential(BODIES[layer](draw, tokens, width), nn.Flatten())
    distinct_rows = torch.randn(DISTINCT_ROWS, tokens, width)
    with torch.no_grad():
        features = torch.cat([body(row[None]) for row in distinct_rows]).double()
        # Remove from random weights their projection on the space that the features span.
        feature_basis = torch.linalg.qr(features.T).Q
        weights = torch.randn(features.shape[1], dtype=torch.float64)
        weights -= feature_basis @ (feature_basis.T @ weights)
        head = nn.Linear(len(weights), 2)
        head.weight.copy_(torch.stack([torch.zeros_like(weights), scale * weights]))
        # The bias cancels the mean output that remains after rounding to float32.
        head.bias.copy_(-(features.float() @ head.weight.T).mean(0))
    permutation = draw.sample(range(DISTINCT_ROWS), DISTINCT_ROWS)
    fewest_copies, most_copies = draw.choice(COPY_RANGES)
    copies = draw.randint(fewest_copies, most_copies)
    order = permutation * copies
    targets = torch.tensor(draw.choices((0, 1), k=DISTINCT_ROWS))
    return nn.Sequential(body, head), distinct_rows[order], targets[order]


def _flat_clipped_sum(model: nn.Module, x: Tensor, y: Tensor, slots: Slots, micro_batch: int) -> Tensor:
    sums = clipped_gradient_sum(model, cross_entropy, x, y, clip_norm=1.0, micro_batch=micro_batch, slots=slots).tensors
    return torch.cat([total.flatten() for total in sums.values()])


def _count_correct_predictions(model: nn.Module, x: Tensor, y: Tensor, slots: Slots) -> int:
    task = Task(Path("task.py"), SimpleNamespace())  # type: ignore[arg-type]
    return count_correct(task, model, TensorDataset(x, y), str(x.device), slots)
