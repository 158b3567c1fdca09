"""NVFlare's side of `benchmarks.aggregate`: decode the received payloads, aggregate, and encode the global model."""

import logging
from typing import Any

import numpy as np

from benchmarks.aggregation.aggregation_task import Prepared, Task, Vector


def nvflare_in_time(task: Task, downloads: bool) -> Prepared:
    """Prepare NVFlare's InTimeAccumulateWeightedAggregator. Return the function to time, and a decoder for its output.

    Args:
        downloads: whether the arrays are downloaded in chunks, which is NVFlare's default. Otherwise they are part of
            one message, as with np_download_chunk_size = 0.
    """
    from nvflare.apis.dxo import DXO, DataKind, MetaKey, from_shareable
    from nvflare.apis.fl_constant import ReservedKey
    from nvflare.apis.fl_context import FLContext
    from nvflare.apis.utils.decomposers import flare_decomposers
    from nvflare.app_common.aggregators.intime_accumulate_model_aggregator import InTimeAccumulateWeightedAggregator
    from nvflare.app_common.app_constant import AppConstants
    from nvflare.app_common.decomposers import common_decomposers
    from nvflare.fuel.utils import fobs

    flare_decomposers.register()
    common_decomposers.register()
    aggregator = InTimeAccumulateWeightedAggregator(expected_data_kind=DataKind.WEIGHTS)
    client_weights = {f"client-{client}": 1.0 for client in range(1, task.clients + 1)}
    aggregator._initialize(client_weights, None, DataKind.WEIGHTS)
    logging.disable()  # NVFlare would log for every client that it has no engine
    context = FLContext()
    context.set_prop(AppConstants.CURRENT_ROUND, 0)

    def encode_update(client: int, arrays: dict[str, Vector], num_examples: int) -> tuple[bytes, list[bytes]]:
        arrays_in_message = {} if downloads else arrays
        # NVFlare weights an update by its number of steps, so that field carries the number of examples.
        shareable = DXO(
            DataKind.WEIGHTS, data=arrays_in_message, meta={MetaKey.NUM_STEPS_CURRENT_ROUND: num_examples}
        ).to_shareable()
        shareable.set_peer_props({ReservedKey.IDENTITY_NAME: f"client-{client}"})
        shareable.add_cookie(AppConstants.CONTRIBUTION_ROUND, 0)
        payloads = encode_payloads(arrays) if downloads else []
        return bytes(fobs.dumps(shareable)), payloads

    received = [
        encode_update(client, arrays, num_examples)
        for client, (arrays, num_examples) in enumerate(task.received, start=1)
    ]

    def aggregate() -> list[bytes]:
        while received:
            message, payloads = received.pop(0)
            shareable = fobs.loads(message)
            if downloads:
                update = from_shareable(shareable)
                update.data = decode_payloads(payloads)
                update.update_shareable(shareable)
            assert aggregator.accept(shareable, context)
        model = aggregator.aggregate(context)
        if downloads:
            return encode_payloads(from_shareable(model).data)
        return [bytes(fobs.dumps(model))]

    def decode_model(payloads: list[bytes]) -> Vector:
        if downloads:
            arrays = decode_payloads(payloads)
        else:
            arrays = from_shareable(fobs.loads(payloads[0])).data
        return np.concatenate(list(arrays.values()))

    return aggregate, decode_model


def encode_payloads(arrays: dict[str, Vector]) -> list[bytes]:
    """Encode arrays as NVFlare does for a download: as .npz, in payloads of 2 MiB."""
    from nvflare.app_common.decomposers.numpy_decomposers import NumpyArrayDecomposer
    from nvflare.fuel.f3.streaming.download_service import ProduceRC
    from nvflare.fuel.utils import fobs

    source = NumpyArrayDecomposer().to_downloadable(arrays, 2**21, {})
    state: dict[str, Any] = {}
    payloads: list[bytes] = []
    while True:
        status, data, state = source.produce(state, "")
        if status == ProduceRC.EOF:
            return payloads
        payloads.append(bytes(fobs.dumps({"status": status, "state": state, "data": data})))


def decode_payloads(payloads: list[bytes]) -> dict[str, Vector]:
    """Decode downloaded arrays with NVFlare's own consumer. Each payload is freed once it has been read."""
    from nvflare.app_common.np.np_downloader import ArrayConsumer
    from nvflare.fuel.utils import fobs

    consumer = ArrayConsumer(None, {})
    while payloads:
        reply = fobs.loads(payloads.pop(0))
        consumer.consume("", reply["state"], reply["data"])
    arrays: dict[str, Vector] = consumer.result
    return arrays
