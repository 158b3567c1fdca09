"""Strategies in whole runs: each follows its paper despite crashes, and stores its state in write-once objects.

`FIRST` is the initial model. Its tensor "steps" is an integer counter, which is not averaged.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import pytest

from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.aggregator.strategies import fedadam, fedavgm
from fedbucket.aggregator.strategies.mean import mean_of
from fedbucket.aggregator.strategies.stripes import Rule, discard, write_data
from fedbucket.protocol import keys
from fedbucket.protocol.errors import CohortUnreadable
from fedbucket.protocol.settings import FedAvgM, FederationSettings
from fedbucket.protocol.stores import exists
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import Piece
from tests.support.federations.arithmetic import FIRST, Arrays, file_of, trained_weights
from tests.support.federations.federation import Federation, copy_bucket
from tests.support.federations.races import Act, race, receipt_event, schedules
from tests.support.federations.weights import store_and_open
from tests.support.settings import EXAMPLES, federation_settings
from tests.support.stores.buckets import contents
from tests.support.stores.watched import Crash, CrashingStore, Killed

FIVE = ("alder", "birch", "cedar", "dogwood", "elder")
PAIR = ("alder", "birch")
ETA = 0.3  # the server's learning rate
BETA_1 = 0.8  # the decay rate of the first moment, m
BETA_2 = 0.9  # the decay rate of the second moment, v
TAU = 0.05  # added to √v in the step's denominator

Moments = dict[str, list[np.ndarray[Any, Any]]]


def weighted_mean(members: Sequence[tuple[Arrays, int]], name: str) -> np.ndarray[Any, Any]:
    total = sum(weights[name].astype(np.float64) * count for weights, count in members)
    return np.asarray(total / sum(count for _, count in members))


def adaptive(update_v: Callable[[Any, Any], Any]) -> Callable[..., Any]:
    """Return an adaptive optimizer's step, following Reddi et al. 2021, algorithm 2, lines 11 to 13.

    The step maps (mean difference, m, v) to (change of the model, new m, new v).

    Args:
        update_v: computes the new second moment from v and the squared mean difference.
    """

    def step(delta: Any, m: Any, v: Any) -> Any:
        m = BETA_1 * m + (1 - BETA_1) * delta
        v = update_v(v, delta**2)
        return ETA * m / (np.sqrt(v) + TAU), m, v

    return step


def adam_second_moment(v: Any, square: Any) -> Any:
    return BETA_2 * v + (1 - BETA_2) * square


def yogi_second_moment(v: Any, square: Any) -> Any:
    return v - (1 - BETA_2) * square * np.sign(v - square)


def momentum_step(delta: Any, m: Any, v: Any) -> Any:
    """Return FedAvgM's change of the model, the new m, and v, which FedAvgM does not use."""
    m = BETA_1 * m + delta
    return ETA * m, m, v


ADAPTIVE = {"learning_rate": ETA, "beta_1": BETA_1, "tau": TAU}
# For each optimizer: its settings, its reference step, and the initial second moment.
OPTIMIZERS: dict[str, tuple[dict[str, Any], Callable[..., Any], float]] = {
    "fedavgm": (
        {"learning_rate": ETA, "momentum": BETA_1},
        momentum_step,
        0.0,
    ),
    "fedadagrad": (ADAPTIVE, adaptive(lambda v, square: v + square), TAU**2),
    "fedadam": (ADAPTIVE | {"beta_2": BETA_2}, adaptive(adam_second_moment), TAU**2),
    "fedyogi": (ADAPTIVE | {"beta_2": BETA_2}, adaptive(yogi_second_moment), TAU**2),
}


def settings_of(name: str, clients: Sequence[str] = PAIR, rounds: int = 3, **more: Any) -> FederationSettings:
    strategy = {"name": name}
    if name in OPTIMIZERS:
        optimizer_settings, _, _ = OPTIMIZERS[name]
        strategy |= optimizer_settings
    return federation_settings(clients, rounds=rounds, quorum=len(clients), strategy=strategy | more)


def examples(client: str) -> int:
    return EXAMPLES.get(client, 10)


def expected_models(name: str, cohorts: Sequence[Sequence[str]]) -> list[Arrays]:
    """Compute an optimizer's models from its formulas. An empty cohort changes neither model nor moments."""
    _, step, initial_v = OPTIMIZERS[name]
    model = FIRST
    models = [FIRST]
    moments: Moments = {
        key: [np.zeros(array.shape), np.full(array.shape, initial_v)] for key, array in FIRST.items() if key != "steps"
    }
    for round_, clients in enumerate(cohorts):
        if not clients:
            models.append(model)
            continue
        members = [(trained_weights(model, client, round_), examples(client)) for client in clients]
        next_model: dict[str, Any] = dict(model)
        for key, (m, v) in moments.items():
            change, m, v = step(weighted_mean(members, key) - model[key], m, v)
            # Between rounds, the moments are stored in float32.
            moments[key] = [part.astype(np.float32).astype(np.float64) for part in (m, v)]
            next_model[key] = (model[key] + change).astype(np.float32)
        model = next_model
        models.append(model)
    return models


def assert_models(federation: Federation, expected: Sequence[Arrays]) -> None:
    assert len(federation.models) == len(expected)
    for data, arrays in zip(federation.models, expected, strict=True):
        weights = layout.load(data)
        for name, array in arrays.items():
            np.testing.assert_allclose(weights[name], array, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_server_optimizer_matches_its_paper(name: str):
    federation = Federation(settings_of(name)).run()
    assert_models(federation, expected_models(name, [PAIR] * 3))
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")] == ["good"] * 3


def test_fedadam_by_hand():
    # The model's only weight is 1, and the update is 3. So Δ = 2, m = 0.2·2 = 0.4 and v = 0.9·0.05² + 0.1·4 = 0.40225.
    # The new weight is 1 + 0.3·m / (√v + 0.05).
    strategy = settings_of("fedadam").strategy
    model = store_and_open(file_of({"w": np.array([1.0])}, {}))
    optimizer = fedadam.optimizer(strategy, model, before=None)
    new, state = optimizer.step([Piece("w", 0, 1)], np.array([1.0]), np.array([3.0]))
    first_moment = 0.4
    second_moment = 0.40225
    step = 0.3 * first_moment / (second_moment**0.5 + 0.05)
    assert new == pytest.approx([1 + step], rel=1e-15)
    assert np.frombuffer(state) == pytest.approx([first_moment, second_moment], rel=1e-15)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizer_state_is_stored_per_round(name: str):
    federation = Federation(settings_of(name)).run()
    for round_ in range(3):
        state = federation.folder(f"rounds/{round_:06d}/optimizer")
        ((key, data),) = state.items()
        assert key == f"orchard/rounds/{round_:06d}/optimizer.safetensors"
        state_layout = layout.layout_of(data)
        moment_count = 1 if name == "fedavgm" else 2
        assert state_layout.metadata == {"federation": "orchard", "round": str(round_)}
        assert {tensor.name: tensor.shape for tensor in state_layout.tensors.values()} == {
            "layer.weight": (2, 3, moment_count),
            "layer.bias": (3, moment_count),
        }


def test_stateless_strategies_store_no_state():
    for name in ("fedavg", "median"):
        assert Federation(settings_of(name)).run().folder("rounds/000000/optimizer") == {}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_void_rounds_keep_model_and_optimizer_state(name: str):
    federation = Federation(settings_of(name, rounds=5))
    # An upload of None is a withdrawal. Without birch, a round has no quorum.
    for round_ in (1, 2):
        federation.overrides[("birch", round_)] = lambda round_=round_: federation.upload("birch", round_, None)
    federation.run()
    # `void_rounds` counts the consecutive void rounds up to and including this one.
    assert [federation.summary(round_).void_rounds for round_ in range(5)] == [0, 1, 2, 0, 0]
    assert_models(federation, expected_models(name, [PAIR, [], [], PAIR, PAIR]))
    assert federation.folder("rounds/000001/optimizer") == {}
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")] == ["good"] * 5


def test_tolerance_applies_to_the_optimizers_step():
    settings = federation_settings(
        PAIR, rounds=3, strategy={"name": "fedavgm", "learning_rate": 1e-6}, stop={"tolerance": 1e-3}
    )
    federation = Federation(settings).run()
    assert federation.ending().reason == "tolerance"
    assert federation.ending().round == 1


def test_optimizer_state_order_and_dtypes():
    """The state has the model's floating tensors, in at least float32, with a last axis for m and v.

    They are ordered by their dtype in the model, widest first.
    """
    model = store_and_open(
        file_of(
            {"a": np.zeros(3, np.float16), "b": np.zeros((2, 2)), "c": np.zeros(2, np.float32), "n": np.zeros(1, int)},
            {},
        )
    )
    header = fedadam.optimizer(settings_of("fedadam").strategy, model, None).header({})

    def read_range(offset: int, count: int) -> bytes:
        return header[offset : offset + count]

    state_layout = layout.read_layout(read_range, layout.size_of(header))
    assert [(tensor.name, tensor.dtype, tensor.shape) for tensor in state_layout.tensors.values()] == [
        ("b", "F64", (2, 2, 2)),
        ("c", "F32", (2, 2)),
        ("a", "F32", (3, 2)),
    ]


def test_huge_step_leaves_the_model_finite():
    federation = Federation(settings_of("fedavgm", learning_rate=1e300)).run()
    last = layout.load(federation.models[-1])
    for array in last.values():
        assert np.isfinite(array).all()
    assert federation.ending().reason == "rounds"


# Crashes, races and damaged state.


ROBUST = [
    {"name": "median"},
    {"name": "trimmed-mean", "byzantine": 1},
    {"name": "multi-krum", "byzantine": 1},
    {"name": "multi-krum", "byzantine": 1, "select": 1, "weights": "examples"},
]


@pytest.mark.slow
def test_optimizer_survives_a_crash_at_any_call():
    settings = settings_of("fedyogi", rounds=2)
    undisturbed = Federation(settings).run()
    plan = Crash()  # without arguments, it only records the store's calls
    counted = Federation(settings).start()
    counted.watch = lambda store: CrashingStore(store, plan)
    counted.run()
    assert "commit orchard/rounds/000001/optimizer.safetensors" in plan.calls
    for when in ("before", "after"):
        for call_index in range(len(plan.calls)):
            crash = Crash(call_index, when, Killed)
            federation = Federation(settings).start()
            federation.watch = lambda store, crash=crash: CrashingStore(store, crash)
            federation.run()
            federation.watch = lambda store: store
            assert federation.models == undisturbed.models, plan.calls[call_index]
            assert federation.folder("rounds/000001/optimizer") == undisturbed.folder("rounds/000001/optimizer")


def abandoned_cohort(settings: FederationSettings) -> Federation:
    """Return a federation whose aggregator crashed after freezing the cohort."""
    federation = Federation(settings).start()
    federation.deliver_until(keys.Receipt("orchard", 0, "alder"))
    federation.events.clear()
    crash = Crash("create orchard/rounds/000000/cohort.json", "after", Killed)
    federation.watch = lambda store: CrashingStore(store, crash)
    with pytest.raises(Killed):
        federation.deliver(receipt_event("alder"))
    federation.watch = lambda store: store
    federation.clock.advance(1000)  # past the crashed function's time limit, so that another function may take over
    return federation


def aggregate(client: str) -> Act:
    return lambda federation: federation.deliver(receipt_event(client))


@pytest.mark.slow
@pytest.mark.lengthy
def test_concurrent_aggregators_write_the_same_state():
    prepare = partial(abandoned_cohort, settings_of("fedadam", PAIR, rounds=1))
    without_race = prepare()
    without_race.deliver(receipt_event("alder"))
    for choose in schedules(prepare, aggregate("alder"), aggregate("birch")):
        federation = race(prepare, aggregate("alder"), aggregate("birch"), choose)
        assert federation.models == without_race.models
        assert federation.folder("rounds/") == without_race.folder("rounds/")


@pytest.mark.parametrize("at", [-1, 20, 8], ids=["last-byte", "inside-header", "start-of-header"])
def test_verify_detects_changed_optimizer_state(at: int):
    federation = Federation(settings_of("fedadam")).run()
    key = "orchard/rounds/000001/optimizer.safetensors"
    data = bytearray(federation.parent_bucket.read(key))
    data[at] ^= 1
    federation.parent_bucket.replace(key, bytes(data))
    verdicts = list(verify(federation.parent_bucket, "orchard"))
    assert [verdict.verdict for verdict in verdicts][:2] == ["good", "bad"]
    assert "optimizer" in verdicts[1].detail


def test_missing_optimizer_state_is_an_error():
    federation = Federation(settings_of("fedadam")).start()
    federation.deliver_until(keys.Model("orchard", 1))
    state = "orchard/rounds/000000/optimizer.safetensors"
    federation.parent_bucket = copy_bucket(federation, without=state)
    federation.sweep_client("alder")
    federation.sweep_client("birch")
    with pytest.raises(ExceptionGroup) as caught:
        federation.sweep_parent()
    assert caught.group_contains(CohortUnreadable, match=state)
    assert not exists(federation.parent_bucket, "orchard/public/models/000002.safetensors")


# Robust rules in whole runs.


@pytest.mark.lengthy
@pytest.mark.parametrize("strategy", ROBUST, ids=str)
def test_robust_rule_withstands_a_byzantine_client(strategy: dict[str, Any]):
    settings = federation_settings(FIVE, rounds=3, quorum=5, strategy=strategy)
    federation = Federation(settings)
    for round_ in range(3):
        federation.overrides[("cedar", round_)] = lambda round_=round_: upload_outlier(federation, round_)
    federation.run()
    for data in federation.models[1:]:
        for array in layout.load(data).values():
            assert np.abs(array).max() < 20  # cedar uploads 1e6
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard", workers=2)] == ["good"] * 3
    again = Federation(settings)
    again.overrides = {("cedar", round_): partial(upload_outlier, again, round_) for round_ in range(3)}
    assert again.run().models == federation.models


def upload_outlier(federation: Federation, round_: int) -> None:
    weights = {name: np.full(array.shape, 1e6, np.float32) for name, array in FIRST.items() if name != "steps"}
    metadata = {"federation": "orchard", "round": str(round_), "client": "cedar"}
    federation.upload("cedar", round_, file_of(weights, metadata))


def test_summary_and_ticket_report_krums_exclusions():
    settings = federation_settings(FIVE, rounds=2, quorum=5, strategy={"name": "multi-krum", "byzantine": 1})
    federation = Federation(settings)
    federation.overrides[("cedar", 0)] = lambda: upload_outlier(federation, 0)
    federation.run()
    summary = federation.summary(0)
    assert summary.left_out == ("cedar",)
    assert summary.averaged == ("alder", "birch", "dogwood", "elder")
    assert set(summary.norms) == set(FIVE)
    assert [ticket.last for ticket in federation.tickets("cedar")][:2] == [None, "left out"]
    assert [ticket.last for ticket in federation.tickets("alder")][:2] == [None, "averaged"]
    # By default, Multi-Krum gives the selected updates equal weights.
    expected = {
        name: weighted_mean([(trained_weights(FIRST, client, 0), 1) for client in summary.averaged], name)
        for name in ("layer.weight", "layer.bias")
    }
    for name, array in expected.items():
        assert np.array_equal(layout.load(federation.models[1])[name], array.astype(np.float32))


def test_uniform_weights_ignore_example_counts():
    federation = Federation(settings_of("fedavg", rounds=1, weights="uniform")).run()
    members = [(trained_weights(FIRST, client, 0), 1) for client in PAIR]
    model = layout.load(federation.models[1])
    assert np.array_equal(model["layer.bias"], weighted_mean(members, "layer.bias").astype(np.float32))


def test_nothing_but_the_state_is_added_to_the_bucket():
    fedavg_keys = contents(Federation(settings_of("fedavg")).run().parent_bucket).keys()
    fedadam_keys = contents(Federation(settings_of("fedadam")).run().parent_bucket).keys()
    assert fedadam_keys - fedavg_keys == {f"orchard/rounds/{round_:06d}/optimizer.safetensors" for round_ in range(3)}


@pytest.mark.parametrize("strategy", [None, FedAvgM(name="fedavgm")])
def test_model_and_update_are_read_once(strategy: FedAvgM | None):
    class Counting(MemoryStore):
        def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
            bytes_read[key] += len(buffer)
            super().read_into(key, offset, buffer, version)

    bytes_read: Counter[str] = Counter()
    store = Counting(lambda: 0.0)
    model, update = (store_and_open(file_of(FIRST, {}), store, key) for key in ("model", "update"))
    mean = mean_of([(update, 1)])
    if strategy:
        rule = Rule(mean.combine, mean.elements, fedavgm.optimizer(strategy, model, None).step)
    else:
        rule = mean
    bytes_read.clear()
    write_data(model, rule, discard)
    model_bytes = model.layout.size - model.layout.data_begin
    update_bytes = sum(tensor.end - tensor.begin for tensor in update.layout.floating)
    assert bytes_read == {"model": model_bytes, "update": update_bytes}
