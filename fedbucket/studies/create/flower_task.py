"""A Flower ClientApp as a task. The app runs unchanged, and exchanges the same records as under Flower.

The client's `data` setting is its node config, written as for flower-supernode: "partition-id=0 num-partitions=2".
"""

import re
import time
import tomllib
from importlib import import_module
from typing import Any

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, Metadata, RecordDict
from flwr.common import DEFAULT_TTL

MODULE = "$module"
APP = "$app"
RUN_CONFIG = tomllib.loads(r"""
$config
""")
# What the ServerApp sent with the weights, besides the round's number.
TRAIN_CONFIG = tomllib.loads(r"""
$train_config
""")

code = import_module(MODULE)


def model() -> torch.nn.Module:
    """Return the only PyTorch model in the app's module. If there are several, return yours here."""
    classes = [value for value in vars(code).values() if isinstance(value, type)]
    # PyTorch's own classes, such as an imported Linear, are not the app's model.
    models = [cls for cls in classes if issubclass(cls, torch.nn.Module) and not cls.__module__.startswith("torch.")]
    if len(models) != 1:
        raise ValueError(f"{MODULE} has {len(models)} PyTorch model classes, expected one: return your model here")
    return models[0]()


def data(source: str, split: str) -> None:
    """Return None, because the app reads its own data. To evaluate models, return a "test" or "validation" set."""


def train(model: torch.nn.Module, source: str, round_: int) -> None:
    """Train `model` in place, as the app does."""
    node_config = parse_node_config(source)
    context = Context(run_id=1, node_id=1, node_config=node_config, state=RecordDict(), run_config=RUN_CONFIG)
    rounds = dict.fromkeys(["server-round", "server_round", "current_round"], round_ + 1)
    config = ConfigRecord(RUN_CONFIG | rounds | TRAIN_CONFIG)
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "config": config})
    metadata = Metadata(1, "", 1, 1, "", "", time.time(), DEFAULT_TTL, message_type="train")  # all ids are placeholders
    app = getattr(code, APP)
    try:
        reply = app(Message(content=content, metadata=metadata), context)
    except KeyError as error:
        remedy = "if it is a setting, add it to TRAIN_CONFIG, RUN_CONFIG or the site's `data`"
        raise LookupError(f"{error}: {remedy}") from error
    model.load_state_dict(reply.content["arrays"].to_torch_state_dict())


def parse_node_config(source: str) -> dict[str, Any]:
    """Parse key=value pairs that are separated by spaces. Values are TOML, and may contain spaces if quoted."""
    double_quoted = r'"(?:\\.|[^"\\])*"'  # a backslash escapes the next character
    single_quoted = r"'[^']*'"
    pairs = re.findall(rf"(?:{double_quoted}|{single_quoted}|\S)+", source)
    return tomllib.loads("\n".join(pairs))
