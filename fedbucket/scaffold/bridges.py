"""`fedbucket bridge`: tasks that run what was written for another framework."""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fedbucket.exchange.errors import SettingsError
from fedbucket.exchange.settings import read_toml
from fedbucket.scaffold import fill


def flower_task(app: str, project: Path) -> str:
    """Return the text of a task that runs a Flower ClientApp.

    Args:
        app: MODULE:APP.
        project: the app's pyproject.toml, whose run config the task hands to the app.

    Raises:
        SettingsError: these are not what a Flower app has.
    """
    if not (names := re.fullmatch(r"([\w.]+):(\w+)", app)):
        raise SettingsError(app or "MODULE:APP", ["expected MODULE:APP, such as quickstart.client_app:app"])
    if not project.exists():
        raise SettingsError(str(project), ["is not in this folder: run the command in the folder of the Flower app"])
    config = read_toml(project).get("tool", {}).get("flwr", {}).get("app", {}).get("config", {})
    lines = "\n".join(f"{json.dumps(name)} = {json.dumps(value)}" for name, value in _flat(config))
    return fill("flower_task.py", module=names[1], app=names[2], config=lines)


def _flat(config: Mapping[str, Any], before: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each setting with the names of all tables around it, as Flower joins them: data.path."""
    for name, value in config.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{before}{name}.")
        else:
            yield f"{before}{name}", value
