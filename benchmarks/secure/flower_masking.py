"""One round of Flower's SecAgg+: its own workflow and its own client functions, in one process.

    python -m benchmarks.secure.flower_masking CLIENTS DROPPED PARAMETERS

`benchmarks.secure.masking` runs this module in Flower's environment, and reads the JSON that it prints. The client time
is the time in `secaggplus_mod` over all four stages of the protocol, averaged over three clients. The server time is
the workflow's time minus the time of all clients, and minus the time to copy their messages.

With up to twenty clients, the aggregated mean is checked. With more clients, only the three timed clients compute their
masks, and the others reuse one fixed mask. That saves minutes, and leaves the server's work unchanged.
"""

import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.common import Code, FitIns, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.common.secure_aggregation.secaggplus_constants import RECORD_KEY_CONFIGS, Key, Stage
from flwr.compat.common import recorddict_compat as compat
from flwr.server.compat.legacy_context import LegacyContext
from flwr.server.workflow import SecAggPlusWorkflow
from flwr.supercore.task_identity import TaskIdentity

# A plain import would find the package's function of the same name, instead of the module.
secaggplus: Any = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
TIMED_CLIENTS = 3  # the number of clients whose time is reported
MAX_FULLY_MASKED = 20  # up to this many clients, all compute their masks
EXAMPLES = 100


class Clients:
    """A stand-in for Flower's `Grid`, which delivers the server's messages. The clients answer in this process.

    Flower calls a client a node. Nodes are numbered from 0, and the first `dropped` nodes drop out before they upload.

    Attributes:
        seconds: each client's CPU time.
        copying_seconds: the CPU time spent on copying messages. It counts as neither client nor server time.
        upload_bytes: the size of a masked update, in bytes.
    """

    def __init__(self, clients: int, dropped: int, parameters: int) -> None:
        self.seconds = [0.0] * clients
        self.copying_seconds = 0.0
        self.upload_bytes = 0
        self.update = np.random.default_rng(0).uniform(-1, 1, parameters).astype(np.float32)
        self._dropped = dropped
        self._contexts = [Context(1, node, {}, RecordDict(), {}) for node in range(clients)]
        numbers = np.random.default_rng(1).integers(0, 2**32, parameters)
        self._mask = [numbers[0], numbers]  # a mask for the client's scalar weight, and one for its update

    def send_and_receive(self, messages: list[Message], *, timeout: float | None = None) -> list[Message]:
        """Return the clients' answers in one stage of the protocol. Dropped clients send no update."""
        stage = messages[0].content.config_records[RECORD_KEY_CONFIGS][Key.STAGE]
        first_present = self._dropped if stage == Stage.COLLECT_MASKED_VECTORS else 0
        return [self._answer(message, stage) for message in messages if message.metadata.dst_node_id >= first_present]

    def timed_client_seconds(self) -> list[float]:
        """Return the CPU seconds of each timed client."""
        return self.seconds[self._dropped : self._dropped + TIMED_CLIENTS]

    def _answer(self, message: Message, stage: str) -> Message:
        node = message.metadata.dst_node_id
        computes_masks = len(self._contexts) <= MAX_FULLY_MASKED or node < self._dropped + TIMED_CLIENTS
        start = time.process_time()
        message.content = deepcopy(message.content)  # messages share their content, and a client modifies it in place
        self.copying_seconds += time.process_time() - start
        start = time.process_time()
        with self._masks(computes_masks):
            answer = secaggplus.secaggplus_mod(message, self._contexts[node], self._train)
        self.seconds[node] += time.process_time() - start
        if stage == Stage.COLLECT_MASKED_VECTORS:
            self.upload_bytes = sum(map(len, answer.content.config_records[RECORD_KEY_CONFIGS][Key.MASKED_PARAMETERS]))
        return answer

    @contextmanager
    def _masks(self, computes_masks: bool) -> Iterator[None]:
        """Within the context, replace Flower's mask generator by one fixed mask, unless `computes_masks` is true."""
        original = secaggplus.pseudo_rand_gen
        if not computes_masks:
            secaggplus.pseudo_rand_gen = lambda *_: self._mask
        yield
        secaggplus.pseudo_rand_gen = original

    def _train(self, message: Message, _: Context) -> Message:
        result = FitRes(Status(Code.OK, ""), ndarrays_to_parameters([self.update]), EXAMPLES, {})
        return Message(compat.fitres_to_recorddict(result, keep_input=False), reply_to=message)


class Strategy:
    """A minimal strategy, which selects all clients and stores their mean."""

    def __init__(self, clients: int) -> None:
        self.mean: Any = None
        self._proxies = [SimpleNamespace(node_id=node) for node in range(clients)]

    def configure_fit(self, _: int, parameters: Any, __: Any) -> list[tuple[Any, FitIns]]:
        """Return the clients of the round."""
        return [(proxy, FitIns(parameters, {})) for proxy in self._proxies]

    def aggregate_fit(self, _: int, results: Any, __: Any) -> tuple[None, dict[str, float]]:
        """Store the mean, which the workflow has already computed and put into the results."""
        _, first_result = results[0]
        (self.mean,) = parameters_to_ndarrays(first_result.parameters)
        return None, {}


def measure(clients: int, dropped: int, parameters: int) -> dict[str, float]:
    """Return the CPU time of a client and of the server in one round, and the size of an upload."""
    grid = Clients(clients, dropped, parameters)
    strategy = Strategy(clients)
    state = RecordDict({"config": ConfigRecord({"current_round": 1})})
    initial = ndarrays_to_parameters([np.zeros(parameters, np.float32)])
    state.array_records["parameters"] = compat.parameters_to_arrayrecord(initial, keep_input=True)
    manager = SimpleNamespace(num_available=lambda: clients)
    context = LegacyContext(Context(1, 0, {}, state, {}), strategy=strategy, client_manager=manager)
    workflow = SecAggPlusWorkflow(num_shares=1.0, reconstruction_threshold=0.7)  # both are fractions of the clients
    TaskIdentity.run_id = 1
    TaskIdentity.node_id = clients
    TaskIdentity.task_id = 1
    start = time.process_time()
    workflow(grid, context)
    seconds = time.process_time() - start
    assert strategy.mean is not None, "the workflow was halted"
    if clients <= MAX_FULLY_MASKED:
        # All clients send the same update, so their mean must equal it.
        np.testing.assert_allclose(strategy.mean, grid.update, atol=1e-3)
    return {
        "client_s": sum(grid.timed_client_seconds()) / TIMED_CLIENTS,
        "server_s": seconds - sum(grid.seconds) - grid.copying_seconds,
        "upload_bytes": grid.upload_bytes,
    }


if __name__ == "__main__":
    print(json.dumps(measure(*map(int, sys.argv[1:]))))
