"""Read the settings of a stored study from a file that a user names."""

import json
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.run_summary import parse_run_summary

_STORED_FILES = "the run's summary.json, or the study's public/federation.json"


def read_stored_settings(path: Path) -> FederationSettings:
    """Return the settings in a federation.json or a summary.json; raises SettingsError or InvalidDocument."""
    content = read_stored_content(path)
    if is_run_summary(content):
        return parse_run_summary(content, str(path)).parse_settings(str(path))
    return FederationSettings.from_bytes(path.read_bytes(), str(path))


def read_stored_content(path: Path) -> Any:
    """Return the JSON in such a file; raises SettingsError, also for a draft."""
    if path.suffix == ".toml":
        problem = "is a draft, whose methods can differ from those that trained the model"
        raise SettingsError(str(path), [f"{problem}: name {_STORED_FILES}"])
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise SettingsError(str(path), [f"expected {_STORED_FILES}: {error}"]) from error


def is_run_summary(content: Any) -> bool:
    """Return whether such content is that of a summary.json."""
    return isinstance(content, dict) and "settings" in content
