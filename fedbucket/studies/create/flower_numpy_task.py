"""A Flower NumPyClient as a NumPy task: it runs unchanged, and its arrays are named arr_0, arr_1, … in its order.

The client's `data` setting is its node config, written as for flower-supernode: "partition-id=0 num-partitions=2".
"""

import re
import sys
import time
import tomllib
from importlib import import_module
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, Metadata, RecordDict
from flwr.client import ClientApp, NumPyClient
from flwr.common import DEFAULT_TTL, Code

MODULE = "$module"
APP = "$app"
RUN_CONFIG = tomllib.loads(r"""
$config
""")
# What the ServerApp sent with the weights, besides the round's number.
TRAIN_CONFIG = tomllib.loads(r"""
$train_config
""")
# The node config with which the app is asked for its initial weights. It must work for every party, on no real data.
INITIAL_NODE_CONFIG = "partition-id=0 num-partitions=2"
# The round number that the app's evaluate() gets. It is fixed, because a task is not told which round it evaluates.
EVALUATION_ROUND = 1

Weights = dict[str, np.ndarray]

code = import_module(MODULE)


def initial_weights() -> Weights:
    """Return the app's get_parameters(), or the weights of its only PyTorch model.

    If your ServerApp created the initial weights, create them here instead.
    """
    torch = sys.modules.get("torch")
    if torch:
        # PyTorch's own classes, such as an imported Linear, are not the app's model.
        model_classes = [cls for cls in list_subclasses(torch.nn.Module) if not cls.__module__.startswith("torch.")]
        if len(model_classes) == 1 and not implements("get_parameters"):
            model = model_classes[0]()
            tensors = model.state_dict().values()
            return named([tensor.numpy() for tensor in tensors])

    reply = send("get_parameters", {"getparametersins.config": ConfigRecord()}, INITIAL_NODE_CONFIG)
    record = reply["getparametersres.parameters"]
    is_ok = reply["getparametersres.status"]["code"] == Code.OK.value
    if not is_ok or not any(array.data for array in record.values()):
        raise ValueError("the NumPyClient has no get_parameters(): add it, or return the arrays here with named([...])")
    return named(record.to_numpy_ndarrays())


def train(weights: Weights, source: str, config: dict[str, Any]) -> Weights:
    """Return the weights after the app's fit()."""
    arrays = ArrayRecord(list(weights.values()))
    fit_config = make_config(config["round"] + 1)
    reply = send("train", {"fitins.parameters": arrays, "fitins.config": fit_config}, source)
    status = reply["fitres.status"]
    if status["code"] != Code.OK.value:
        raise ValueError(status["message"])
    return named(reply["fitres.parameters"].to_numpy_ndarrays())


def evaluate(weights: Weights, source: str, split: str) -> tuple[dict[str, float], int] | None:
    """Return the loss and the metrics of the app's evaluate(), if it has one."""
    arrays = ArrayRecord(list(weights.values()))
    config = make_config(EVALUATION_ROUND)
    reply = send("evaluate", {"evaluateins.parameters": arrays, "evaluateins.config": config}, source)
    if reply["evaluateres.status"]["code"] != Code.OK.value:
        return None
    metrics = {name: value for name, value in reply["evaluateres.metrics"].items() if isinstance(value, int | float)}
    loss = reply["evaluateres.loss"]["loss"]
    examples = reply["evaluateres.num_examples"]["num_examples"]
    return {"loss": loss, **metrics}, examples


def make_config(server_round: int) -> ConfigRecord:
    """Return the config that the ServerApp would send. Flower counts rounds from 1."""
    rounds = dict.fromkeys(["server-round", "server_round", "current_round"], server_round)
    return ConfigRecord(RUN_CONFIG | rounds | TRAIN_CONFIG)


def named(arrays: list[np.ndarray]) -> Weights:
    return {f"arr_{index}": array for index, array in enumerate(arrays)}


def list_subclasses(base: type) -> list[type]:
    """Return the subclasses of `base` that the app's module defines or imports."""
    classes = [value for value in vars(code).values() if isinstance(value, type)]
    return [cls for cls in classes if issubclass(cls, base)]


def implements(method: str) -> bool:
    """Return whether the app overrides a method of NumPyClient."""
    default = getattr(NumPyClient, method)
    implementations = (getattr(client_class, method) for client_class in list_subclasses(NumPyClient))
    return any(implementation is not default for implementation in implementations)


def client_app() -> ClientApp:
    """Return APP as a ClientApp. It may be one, a client_fn, a NumPyClient, or its class."""
    app = getattr(code, APP)
    if isinstance(app, ClientApp):
        return app
    if not isinstance(app, type | NumPyClient):
        return ClientApp(app)  # a client_fn

    def client_fn(context: Context) -> Any:
        client = app() if isinstance(app, type) else app
        return client.to_client()

    return ClientApp(client_fn)


def send(kind: str, records: dict[str, Any], source: str) -> Any:
    """Send the app a message as Flower's server would, and return the records of its reply."""
    node_config = parse_node_config(source)
    context = Context(run_id=1, node_id=1, node_config=node_config, state=RecordDict(), run_config=RUN_CONFIG)
    metadata = Metadata(1, "", 1, 1, "", "", time.time(), DEFAULT_TTL, message_type=kind)  # all ids are placeholders
    message = Message(content=RecordDict(records), metadata=metadata)
    try:
        app = client_app()
        return app(message, context).content
    except KeyError as error:
        place = "INITIAL_NODE_CONFIG" if kind == "get_parameters" else "the site's `data`"
        raise LookupError(f"{error}: if it is a setting, add it to TRAIN_CONFIG, RUN_CONFIG or {place}") from error


def parse_node_config(source: str) -> dict[str, Any]:
    """Parse key=value pairs that are separated by spaces. Values are TOML, and may contain spaces if quoted."""
    double_quoted = r'"(?:\\.|[^"\\])*"'  # a backslash escapes the next character
    single_quoted = r"'[^']*'"
    pairs = re.findall(rf"(?:{double_quoted}|{single_quoted}|\S)+", source)
    return tomllib.loads("\n".join(pairs))
