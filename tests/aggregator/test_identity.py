"""Aggregation is correct to the bit, including at awkward sizes and dtypes.

The result does not depend on the order of arrival, threads, stripes, the store, or the tensors' names and order.
A stripe is a range of the weights that is aggregated at one time.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from math import prod
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from fedbucket.aggregator.strategies import fedadam, mean, multi_krum, robust, stripes
from fedbucket.aggregator.strategies.mean import mean_of
from fedbucket.aggregator.strategies.multi_krum import select_nearest
from fedbucket.aggregator.strategies.robust import median_of, trimmed_mean_of
from fedbucket.aggregator.strategies.stripes import Rule, write_data
from fedbucket.protocol.settings import FedAdaptive
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import WeightFile, open_weights
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings
from tests.support.stores.backends import BACKENDS

DTYPES = ("F64", "F32", "F16", "BF16")
Float64Tensors = dict[str, NDArray[np.float64]]  # by name


@dataclass(frozen=True)
class Case:
    """The specification of a random model and its updates.

    Attributes:
        dtypes: the tensors' dtypes in the model, and then in each update.
        weights: each update's weight in the mean.
    """

    shapes: Mapping[str, tuple[int, ...]]
    dtypes: Sequence[Mapping[str, str]]
    weights: Sequence[int]
    seed: int

    @property
    def values(self) -> list[Float64Tensors]:
        """The values of the model and then of each update, in float64."""
        generator = np.random.default_rng(self.seed)
        return [
            {
                name: round_to_dtype(dtypes[name], generator.standard_normal(prod(shape)))
                for name, shape in self.shapes.items()
            }
            for dtypes in self.dtypes
        ]


def round_to_dtype(dtype: str, values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Round values to a dtype, after setting every fifth value to negative zero.

    -0.0 equals 0.0 but has other bits, so it reveals differences that only a comparison of bytes can see.
    """
    values[::5] = -0.0
    return layout.decode(dtype, layout.encode(dtype, values).tobytes()).astype(np.float64)


def encode_file(
    shapes: Mapping[str, tuple[int, ...]], dtypes: Mapping[str, str], values: Float64Tensors, order: list[str]
) -> bytes:
    """Return a weight file that keeps its tensors in this order."""
    header = layout.encode_header({name: (dtypes[name], shapes[name]) for name in shapes}, {}, order)
    tensor_bytes = [layout.encode(dtypes[name], values[name]).tobytes() for name in order]
    return header + b"".join(tensor_bytes)


seeds = st.integers(0, 2**32 - 1)
shapes = st.one_of(
    st.just(()),
    st.tuples(st.sampled_from([0, 1, 2, 7, 200])),
    st.tuples(st.integers(0, 4), st.integers(1, 5)),
)
name_characters = st.characters(codec="utf-8", exclude_characters="\0")
names = st.text(name_characters, max_size=8).filter(lambda name: "__" not in name)


@st.composite
def cases(draw: st.DrawFn) -> Case:
    tensor_shapes = draw(st.dictionaries(names, shapes, min_size=1, max_size=6))
    clients = draw(st.integers(1, 7))
    dtype = st.sampled_from(DTYPES)
    dtypes = []
    for _ in range(clients + 1):  # the model and each update
        dtypes.append({name: draw(dtype) for name in tensor_shapes})
    weights = draw(st.lists(st.integers(1, 10**6), min_size=clients, max_size=clients))
    return Case(tensor_shapes, dtypes, weights, draw(seeds))


def rules(case: Case, model: WeightFile, files: list[WeightFile]) -> dict[str, Rule]:
    """Return each aggregation rule for these updates, by name."""
    weighted = mean_of(list(zip(files, case.weights, strict=True)))
    adam = fedadam.optimizer(FedAdaptive(name="fedadam", learning_rate=0.1), model, before=None)
    return {
        "mean": weighted,
        "median": median_of(files),
        "trimmed mean": trimmed_mean_of(files, (len(files) - 1) // 2),  # trims as many values as possible
        "fedadam": Rule(weighted.combine, weighted.elements, adam.step),
    }


def numpy_references(case: Case) -> dict[str, Callable[[str], NDArray[np.float64]]]:
    """Return a NumPy reference for each rule, which maps a tensor's name to its float64 result."""
    model, *updates = case.values

    def rows(name: str) -> NDArray[np.float64]:
        return np.stack([update[name] for update in updates])

    def weighted(name: str) -> NDArray[np.float64]:
        total = np.zeros(model[name].shape)
        for update, weight in zip(updates, case.weights, strict=True):
            total = total + update[name] * float(weight)
        return total / float(sum(case.weights))

    def trimmed(name: str) -> NDArray[np.float64]:
        cut = (len(updates) - 1) // 2  # as many values from each end as possible
        total = np.zeros(model[name].shape)
        for row in np.sort(rows(name), axis=0)[cut : len(updates) - cut]:
            total = total + row
        return total / (len(updates) - 2 * cut)

    def adam(name: str) -> NDArray[np.float64]:
        # The first step, with the default β₁, β₂ and τ. The two moments start at 0 and τ².
        learning_rate = 0.1
        beta_1 = 0.9
        beta_2 = 0.99
        tau = 1e-3
        delta = weighted(name) - model[name]
        first_moment = beta_1 * 0.0 + (1 - beta_1) * delta
        second_moment = beta_2 * (tau * tau) + (1 - beta_2) * (delta * delta)
        direction = first_moment / (np.sqrt(second_moment) + tau)
        return model[name] + learning_rate * direction

    def median(name: str) -> NDArray[np.float64]:
        ranked = np.sort(rows(name), axis=0)
        lower_middle = ranked[(len(ranked) - 1) // 2]
        upper_middle = ranked[len(ranked) // 2]
        return lower_middle / 2 + upper_middle / 2 + 0.0  # adding 0.0 turns -0.0 into 0.0

    return {"mean": weighted, "median": median, "trimmed mean": trimmed, "fedadam": adam}


def patch_block_sizes(random: Random) -> ExitStack:
    """Patch the strategies' block and stripe sizes with random values, until the returned context exits."""
    stack = ExitStack()
    block = random.choice([1, 3, 50, 2**15])
    for module in (stripes, mean):
        stack.enter_context(mock.patch.object(module, "BLOCK", block))
    stack.enter_context(mock.patch.object(mean, "STRIPE_ELEMENTS", random.choice([1, 5, 64, 2**20])))
    stack.enter_context(mock.patch.object(robust, "MAX_GATHERED_VALUES", random.choice([1, 9, 300, 2**21])))
    stack.enter_context(mock.patch.object(robust, "_BLOCK", random.choice([1, 9, 300, 2**16])))
    stack.enter_context(mock.patch.object(multi_krum, "_BLOCK", random.choice([1, 9, 2**16])))
    return stack


def store_files(case: Case, store: Store, random: Random) -> tuple[WeightFile, list[WeightFile]]:
    """Store the model and its updates, each with a random order of tensors, and return the opened files."""
    files = []
    for number, (dtypes, values) in enumerate(zip(case.dtypes, case.values, strict=True)):
        order = random.sample(list(case.shapes), len(case.shapes))
        store.create(f"file/{number}", encode_file(case.shapes, dtypes, values, order))
        files.append(open_weights(store, f"file/{number}"))
    return files[0], files[1:]


def apply_rules(case: Case, store: Store, random: Random, random_blocks: bool = True) -> dict[str, tuple[bytes, bytes]]:
    """Return each rule's model data and optimizer state, and multi-Krum's selection as bytes.

    Args:
        random_blocks: whether to use random, mostly small block sizes, which cause many calls to the store.
    """
    model, files = store_files(case, store, random)
    outputs = {}
    with patch_block_sizes(random) if random_blocks else ExitStack():
        for name, rule in rules(case, model, files).items():
            data = bytearray()
            state = bytearray()
            write_data(model, rule, data.extend, random.choice([1, 2, 3]), state.extend)
            outputs[name] = bytes(data), bytes(state)
        if len(files) >= 5:  # multi-Krum needs 2f + 3 updates to tolerate f = 1 Byzantine update
            norms = [1.0] * len(files)  # placeholders: equal norms only set how finely the values are rounded
            workers = random.choice([1, 2])
            chosen = select_nearest(model, files, norms, byzantine=1, select=len(files) - 1, workers=workers)
            outputs["multi-krum"] = bytes(chosen), b""
    return outputs


@pytest.mark.lengthy
@settings(max_examples=25)
@given(cases(), seeds)
def test_rules_match_numpy_for_any_partition(case: Case, seed: int):
    random = Random(seed)
    outputs = apply_rules(case, MemoryStore(lambda: 0.0), random)
    with TemporaryDirectory() as folder:
        assert apply_rules(case, FileStore(Path(folder)), random) == outputs
    model_dtypes = case.dtypes[0]
    order = layout.file_order({name: (model_dtypes[name], shape) for name, shape in case.shapes.items()})
    for rule, reference in numpy_references(case).items():
        model_data, _ = outputs[rule]
        parts = [layout.encode(model_dtypes[name], reference(name)).tobytes() for name in order]
        assert model_data == b"".join(parts), rule


@pytest.mark.slow
def test_ten_thousand_small_tensors_match_numpy():
    generator = np.random.default_rng(0)
    shapes = {}
    for number in range(10_000):
        random_name = f"t{generator.integers(10**9)}.{number}"
        shapes[random_name] = (number % 3,)  # 0, 1 or 2 elements
    case = Case(shapes, [dict.fromkeys(shapes, "F32")] * 4, weights=[3, 1, 2], seed=1)
    outputs = apply_rules(case, MemoryStore(lambda: 0.0), Random(0), random_blocks=False)
    references = numpy_references(case)
    for rule in ("mean", "median", "trimmed mean"):
        expected_tensors = [references[rule](name) for name in sorted(shapes)]
        parts = [layout.encode("F32", tensor).tobytes() for tensor in expected_tensors]
        model_data, _ = outputs[rule]
        assert model_data == b"".join(parts)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("name", [name for name in BACKENDS if name != "memory"])
def test_every_store_gives_the_same_bytes(name: str, tmp_path: Path):
    case = Case(
        {"a": (3, 700), "b": (), "c": (50,)},
        [{"a": "F32", "b": "F64", "c": "BF16"}] * 6,
        weights=[5, 1, 9, 2, 2],
        seed=3,
    )
    with BACKENDS[name].open(tmp_path) as bucket:
        assert apply_rules(case, bucket.store, Random(1), random_blocks=False) == apply_rules(
            case, MemoryStore(lambda: 0.0), Random(2)
        )


STRATEGIES: list[dict[str, Any]] = [
    {"name": "fedavg", "weights": "uniform"},
    {"name": "fedavgm"},
    {"name": "fedyogi", "learning_rate": 0.1},
    {"name": "median"},
    {"name": "trimmed-mean", "byzantine": 1},
    {"name": "multi-krum", "byzantine": 1},
]


@pytest.mark.lengthy
@pytest.mark.parametrize("strategy", STRATEGIES, ids=str)
def test_the_order_of_arrival_does_not_matter(strategy: dict[str, Any]):
    clients = ("alder", "birch", "cedar", "dogwood", "elder")
    make_settings = partial(federation_settings, clients, rounds=2, quorum=5, strategy=strategy)
    expected = Federation(make_settings()).run()
    for seed in range(3):
        federation = Federation(make_settings()).run(order=Random(seed), duplicates=True, sweeps=Random(seed))
        assert federation.models == expected.models
        assert federation.folder("rounds/000001/optimizer") == expected.folder("rounds/000001/optimizer")


@pytest.mark.slow
def test_four_gigabyte_tensor_is_averaged(tmp_path: Path):
    # The files are sparse, and at most one stripe of them is in memory at a time.
    count = 10**9 + 7
    # Only these positions are written. Each holds a small number that depends on the position and the file.
    positions = [0, 1, 2**20 - 1, 2**20, 5 * 10**8, 2**29 + 1, count - 2**20, count - 1]
    header = layout.encode_header({"w": ("F32", (count,))}, {})
    store = FileStore(tmp_path)
    for number in range(3):
        path = tmp_path / str(number)
        path.write_bytes(header)
        with path.open("r+b") as file:
            file.truncate(len(header) + 4 * count)
            for position in positions:
                file.seek(len(header) + 4 * position)
                file.write(np.float32(position % 97 + number).tobytes())
    model, *files = (open_weights(store, str(number)) for number in range(3))
    with (tmp_path / "next").open("wb") as out:
        change = write_data(model, mean_of(list(zip(files, (3, 1), strict=True))), out.write, workers=2)
    values = np.memmap(tmp_path / "next", np.float32, "r")
    assert values.size == count
    # The two updates exceed the model by 1 and 2, so their weighted mean exceeds it by (3·1 + 1·2) / 4 = 1.25.
    for position in positions:
        model_value = position % 97
        assert values[position] == np.float32(model_value + 1.25)
    assert change.moved == pytest.approx(np.sqrt(len(positions)) * 1.25)
