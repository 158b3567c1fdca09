"""Flower's side of `benchmarks.aggregate`: decode the received messages, aggregate, and encode the global model.

In Flower, the SuperLink is the server that relays messages, and the grid is the API that pulls messages from it and
pushes messages to it. Each `flower_…` function returns the function to time, and a decoder for that function's output.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from benchmarks.aggregation.aggregation_task import Prepared, Task, Vector


def flower_aggregate(task: Task) -> Prepared:
    """Prepare the aggregation of Flower's older API, `server.strategy`, which works on lists of arrays."""
    from flwr.common import Code, FitIns, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.compat.common.recorddict_compat import fitins_to_recorddict, fitres_to_recorddict, recorddict_to_fitres
    from flwr.server.strategy import aggregate as functions

    def encode_update(arrays: dict[str, Vector], num_examples: int) -> Bodies:
        parameters = ndarrays_to_parameters(list(arrays.values()))
        fit_result = FitRes(Status(Code.OK, ""), parameters, num_examples, {})
        return encode_responses(fitres_to_recorddict(fit_result, keep_input=False))

    received = [encode_update(arrays, num_examples) for arrays, num_examples in task.received]
    clients = task.clients
    byzantine = task.byzantine

    def multi_krum(results: Any) -> Any:
        unweighted = [(arrays, 1) for arrays, _ in results]
        return functions.aggregate_krum(unweighted, byzantine, clients - byzantine)

    rules: dict[str, Callable[[Any], Any]] = {
        "mean": functions.aggregate,
        "median": functions.aggregate_median,
        "trimmed-mean": lambda results: functions.aggregate_trimmed_avg(results, byzantine / clients),
        "multi-krum": multi_krum,
    }

    def aggregate() -> list[bytes]:
        fitted = [recorddict_to_fitres(pull(bodies), keep_input=False) for bodies in received]
        results = [(parameters_to_ndarrays(update.parameters), update.num_examples) for update in fitted]
        parameters = ndarrays_to_parameters(rules[task.rule](results))
        return push(fitins_to_recorddict(FitIns(parameters, {}), keep_input=False))

    return aggregate, decode_model


def flower_arrayrecords(task: Task) -> Prepared:
    """Prepare the aggregation of Flower's newer API, `serverapp.strategy`, which works on records."""
    from flwr.app import Array, ArrayRecord, MetricRecord, RecordDict
    from flwr.serverapp.strategy import fedtrimmedavg, multikrum, strategy_utils

    weight_key = "num-examples"

    def encode_update(arrays: dict[str, Vector], num_examples: int) -> Bodies:
        record = ArrayRecord({name: Array(array) for name, array in arrays.items()})
        return encode_responses(RecordDict({"arrays": record, "metrics": MetricRecord({weight_key: num_examples})}))

    # Only the mean is weighted by examples. The robust rules give every client the weight 1.
    received = [
        encode_update(arrays, num_examples if task.rule == "mean" else 1) for arrays, num_examples in task.received
    ]
    clients = task.clients
    byzantine = task.byzantine

    def by_layer(records: list[Any], reduce: Callable[[Any], Any]) -> Any:
        # This is the loop in `aggregate_train` of FedMedian and FedTrimmedAvg, without the message handling.
        names = list(records[0]["arrays"])
        # Each `pop` frees arrays as soon as they have been used.
        layers = {}
        for name in names:
            layers[name] = [record["arrays"].pop(name).numpy() for record in records]
        model = {}
        for name in names:
            reduced = reduce(np.stack(layers.pop(name)))
            model[name] = Array(np.asarray(reduced))
        return ArrayRecord(model)

    def apply_rule(records: list[Any]) -> Any:
        if task.rule == "median":
            return by_layer(records, lambda stacked: np.median(stacked, axis=0))
        if task.rule == "trimmed-mean":
            return by_layer(records, lambda stacked: fedtrimmedavg.trim_mean(stacked, byzantine / clients))
        if task.rule == "multi-krum":
            records = multikrum.select_multikrum(records, byzantine, clients - byzantine)
        return strategy_utils.aggregate_arrayrecords(records, weight_key)

    def aggregate() -> list[bytes]:
        model = apply_rule([pull(bodies) for bodies in received])
        return push(RecordDict({"arrays": model}))

    return aggregate, decode_model


@dataclass
class Bodies:
    """The encoded objects of one message, by their ids. `root` is the id of the outermost object."""

    root: str
    by_id: dict[str, bytes]


def encode_responses(record: Any) -> Bodies:
    """Encode a message's content as a SuperLink serves it: as nested objects, with arrays in chunks of 5 MiB."""
    from flwr.proto.message_pb2 import PullObjectResponse
    from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects

    by_id = {}
    for object_id, nested in get_all_nested_objects(record).items():
        response = PullObjectResponse(object_found=True, object_available=True, object_content=nested.deflate())
        by_id[object_id] = bytes(response.SerializeToString())
    return Bodies(record.object_id, by_id)


def pull(bodies: Bodies) -> Any:
    """Decode a message's content with the functions of Flower's grid. Each body is freed once it has been read."""
    from flwr.proto.message_pb2 import PullObjectResponse
    from flwr.proto.node_pb2 import Node
    from flwr.supercore.inflatable.inflatable_protobuf_utils import make_pull_object_fn_protobuf
    from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents, pull_objects

    def serve_pull(request: Any) -> Any:
        return PullObjectResponse.FromString(bodies.by_id.pop(request.object_id))

    contents = pull_objects(list(bodies.by_id), make_pull_object_fn_protobuf(serve_pull, Node(), 0))
    return inflate_object_from_contents(bodies.root, contents)


def push(record: Any) -> list[bytes]:
    """Encode a message's content with the functions of Flower's grid, and return the requests' bodies."""
    from flwr.proto.message_pb2 import PushObjectResponse
    from flwr.proto.node_pb2 import Node
    from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, no_object_id_recompute
    from flwr.supercore.inflatable.inflatable_protobuf_utils import make_push_object_fn_protobuf
    from flwr.supercore.inflatable.inflatable_utils import push_objects

    bodies: list[bytes] = []

    def accept_push(request: Any) -> Any:
        bodies.append(request.SerializeToString(deterministic=True))
        return PushObjectResponse(stored=True)

    with no_object_id_recompute():
        push_objects(get_all_nested_objects(record), make_push_object_fn_protobuf(accept_push, Node(), 0, ""))
    return bodies


def decode_model(bodies: list[bytes]) -> Vector:
    """Return the weights in the output of `push`, as a vector."""
    from flwr.proto.message_pb2 import PushObjectRequest
    from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents

    requests = [PushObjectRequest.FromString(body) for body in bodies]
    contents = {request.object_id: request.object_content for request in requests}
    root = next(name for name, content in contents.items() if content.startswith(b"RecordDict"))
    (arrays,) = inflate_object_from_contents(root, contents).array_records.values()
    return np.concatenate([array.numpy() for array in arrays.values()])
