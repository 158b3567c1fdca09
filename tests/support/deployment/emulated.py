"""A federation of three hospitals on emulated clouds."""

from __future__ import annotations

from pathlib import Path

import pytest

import emulation
from fedbucket.studies.create import new_federation

needs_azurite = pytest.mark.skipif(emulation.find_azurite() is None, reason="Azurite is not installed: make azurite")


def federation(folder: Path, rounds: int) -> Path:
    """Write a federation of three hospitals without DP or baselines, and return its settings file."""
    new_federation(folder / "trial", epsilon=None, masked=False)
    settings = folder / "trial" / "federation.toml"
    local = folder / "trial" / "local.toml"
    settings.write_text(settings.read_text().replace("rounds = 20", f"rounds = {rounds}"))
    local.write_text("baselines = false\n" + local.read_text())
    return settings
