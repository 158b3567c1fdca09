"""A Flower NumPyClient as a NumPy task: it runs unchanged, and its arrays are named arr_0, arr_1, … in its order.

The client's `data` setting is its node config, written as for flower-supernode: "partition-id=0 num-partitions=2".
"""

import sys
import time
import tomllib
from importlib import import_module
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, Metadata, RecordDict
from flwr.client import ClientApp, NumPyClient
from flwr.common import DEFAULT_TTL, Code

MODULE, APP = "$module", "$app"
RUN_CONFIG = tomllib.loads(r"""
$config
""")
# What the ServerApp sent with the weights, besides the round's number.
TRAIN_CONFIG = tomllib.loads(r"""
$train_config
""")
# The node config with which the app is asked for its initial weights. It must work for every party, on no real data.
INITIAL_NODE_CONFIG = "partition-id=0 num-partitions=2"

Weights = dict[str, np.ndarray]

code = import_module(MODULE)


def initial_weights() -> Weights:
    """Return the app's get_parameters(), or its one PyTorch model. If the ServerApp made them, make them here."""
    if torch := sys.modules.get("torch"):
        kinds = [each for each in vars(code).values() if isinstance(each, type) and issubclass(each, torch.nn.Module)]
        if len(kinds) == 1 and not implements("get_parameters"):
            return named([tensor.numpy() for tensor in kinds[0]().state_dict().values()])
    reply = send("get_parameters", {"getparametersins.config": ConfigRecord()}, INITIAL_NODE_CONFIG)
    record = reply["getparametersres.parameters"]
    if reply["getparametersres.status"]["code"] != Code.OK.value or not any(each.data for each in record.values()):
        raise ValueError("the NumPyClient has no get_parameters(): add it, or return the arrays here with named([...])")
    return named(record.to_numpy_ndarrays())


def train(weights: Weights, source: str, config: dict[str, Any]) -> Weights:
    """Return what the app's fit() makes of the weights."""
    rounds = dict.fromkeys(["server-round", "server_round", "current_round"], config["round"] + 1)
    sent = ConfigRecord(RUN_CONFIG | rounds | TRAIN_CONFIG)
    reply = send("train", {"fitins.parameters": ArrayRecord(list(weights.values())), "fitins.config": sent}, source)
    if (status := reply["fitres.status"])["code"] != Code.OK.value:
        raise ValueError(status["message"])
    return named(reply["fitres.parameters"].to_numpy_ndarrays())


def evaluate(weights: Weights, source: str, split: str) -> tuple[dict[str, float], int] | None:
    """Return the loss and the metrics of the app's evaluate(), if it has one."""
    arrays, sent = ArrayRecord(list(weights.values())), ConfigRecord(RUN_CONFIG | TRAIN_CONFIG)
    reply = send("evaluate", {"evaluateins.parameters": arrays, "evaluateins.config": sent}, source)
    if reply["evaluateres.status"]["code"] != Code.OK.value:
        return None
    metrics = {name: value for name, value in reply["evaluateres.metrics"].items() if isinstance(value, int | float)}
    return {"loss": reply["evaluateres.loss"]["loss"], **metrics}, reply["evaluateres.num_examples"]["num_examples"]


def named(arrays: list[np.ndarray]) -> Weights:
    return {f"arr_{index}": array for index, array in enumerate(arrays)}


def implements(method: str) -> bool:
    clients = [each for each in vars(code).values() if isinstance(each, type) and issubclass(each, NumPyClient)]
    return any(getattr(each, method) is not getattr(NumPyClient, method) for each in clients)


def client_app() -> ClientApp:
    """Return APP as a ClientApp. It may be one, a client_fn, a NumPyClient, or its class."""
    app = getattr(code, APP)
    if isinstance(app, ClientApp):
        return app

    def client_fn(context: Context) -> Any:
        return (app() if isinstance(app, type) else app).to_client()

    return ClientApp(client_fn if isinstance(app, type | NumPyClient) else app)


def send(kind: str, records: dict[str, Any], source: str) -> Any:
    """Send the app a message as Flower's server would, and return the records of its reply."""
    node_config = tomllib.loads("\n".join(source.split()))
    context = Context(run_id=1, node_id=1, node_config=node_config, state=RecordDict(), run_config=RUN_CONFIG)
    metadata = Metadata(1, "", 1, 1, "", "", time.time(), DEFAULT_TTL, message_type=kind)  # of run 1 and node 1
    try:
        return client_app()(Message(content=RecordDict(records), metadata=metadata), context).content
    except KeyError as error:
        own = "INITIAL_NODE_CONFIG" if kind == "get_parameters" else "the client's `data`"
        raise LookupError(f"{error}: if it is a setting, add it to TRAIN_CONFIG, RUN_CONFIG or {own}") from error
