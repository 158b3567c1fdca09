"""`fedbucket bridge`: generate a task that runs code written for another framework."""

import json
import logging
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tomlkit

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import read_toml
from fedbucket.protocol.visible import escape_invisible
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
        app: the ClientApp's location as MODULE:APP, such as quickstart.client_app:app.
        project: the app's pyproject.toml, whose run config the task hands to the app.

    Raises:
        SettingsError: `app` is not of that form, or `project` does not exist.
    """
    app_match = re.fullmatch(r"([\w.]+):(\w+)", app)
    if not app_match:
        raise SettingsError(app or "MODULE:APP", ["expected MODULE:APP, such as quickstart.client_app:app"])
    if not project.exists():
        raise SettingsError(str(project), ["is not in this folder: run the command in the folder of the Flower app"])
    module_name, app_name = app_match.groups()
    section = read_toml(project).get("tool", {}).get("flwr", {}).get("app", {})
    run_config = dict(_flatten(section.get("config", {})))
    server_app = str(section.get("components", {}).get("serverapp", ""))
    server_module, _, _ = server_app.partition(":")

    client_ast = parse_module(module_name)
    # Flower's server sends the app further settings in each round, such as a learning rate. The task must supply them
    # instead, so they are inferred from the source code.
    train_config = infer_train_config(client_ast, parse_module(server_module), run_config)
    if train_config:
        log.warning(
            "TRAIN_CONFIG in the task was inferred; compare it with your ServerApp: %s", json.dumps(train_config)
        )
    missing = list_missing_keys(client_ast, run_config | train_config)
    if missing:
        keys = escape_invisible(", ".join(missing))
        notice = Notice(
            "task-requirements",
            f"the app reads {keys} from the server's config: add values to TRAIN_CONFIG in the task",
        )
        log.warning("%s", notice.line)

    if uses_numpy_client(client_ast):
        template = "flower_numpy_task.py"
    else:
        template = "flower_task.py"
    return fill(
        template,
        module=module_name,
        app=app_name,
        config=tomlkit.dumps(run_config).strip(),
        train_config=tomlkit.dumps(train_config).strip(),
    )


def _flatten(config: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each nested setting under its dotted name, such as `data.path`, as Flower does."""
    for name, value in config.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
