"""`fedbucket bridge`: tasks that run what was written for another framework."""

import json
import logging
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import read_toml
from fedbucket.protocol.visible import visible
from fedbucket.studies.create import fill
from fedbucket.studies.create.flower_source import (
    infer_train_config,
    list_missing_keys,
    parse_module,
    uses_numpy_client,
)

log = logging.getLogger(__name__)


def flower_task(app: str, project: Path) -> str:
    """Return the text of a task that runs a Flower ClientApp: a NumPy task for a NumPyClient, else a PyTorch task.

    Args:
        app: MODULE:APP.
        project: the app's pyproject.toml, whose run config the task hands to the app.

    Raises:
        SettingsError: these are not what a Flower app has.
    """
    names = re.fullmatch(r"([\w.]+):(\w+)", app)
    if not names:
        raise SettingsError(app or "MODULE:APP", ["expected MODULE:APP, such as quickstart.client_app:app"])
    if not project.exists():
        raise SettingsError(str(project), ["is not in this folder: run the command in the folder of the Flower app"])
    section = read_toml(project).get("tool", {}).get("flwr", {}).get("app", {})
    run_config = dict(_flat(section.get("config", {})))
    server = str(section.get("components", {}).get("serverapp", "")).partition(":")[0]
    client = parse_module(names[1])
    train_config = infer_train_config(client, parse_module(server), run_config)
    if train_config:
        log.warning(
            "TRAIN_CONFIG in the task was inferred; compare it with your ServerApp: %s", json.dumps(train_config)
        )
    missing = list_missing_keys(client, run_config | train_config)
    if missing:
        keys = visible(", ".join(missing))
        log.warning("warning: the app reads %s from the server's config: add values to TRAIN_CONFIG in the task", keys)
    if uses_numpy_client(client):
        template = "flower_numpy_task.py"
    else:
        template = "flower_task.py"
    return fill(template, module=names[1], app=names[2], config=_toml(run_config), train_config=_toml(train_config))


def _toml(config: Mapping[str, Any]) -> str:
    return "\n".join(f"{json.dumps(name)} = {json.dumps(value)}" for name, value in config.items())


def _flat(config: Mapping[str, Any], before: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each setting with the names of all tables around it, as Flower joins them: data.path."""
    for name, value in config.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{before}{name}.")
        else:
            yield f"{before}{name}", value
