"""A new federation for the tests of the Python API."""

import runpy
from collections.abc import Callable
from typing import Any

from tests.support.reports.recorded_runs import command_output


def new_federation() -> dict[str, Callable[..., Any]]:
    """Write clinic/, and return the functions of its task."""
    command_output("new", "clinic", "--no-privacy", "--no-secure-aggregation")
    task = runpy.run_path("clinic/task.py")
    return {"model": task["model"], "data": task["data"]}
