"""Start Dask's worker processes without changing the client's own environment."""

# ruff: noqa: TID251 - undoes Dask's changes to the environment

import os
from typing import ClassVar

from distributed import Nanny, Status


class RestoringNanny(Nanny):
    """A nanny (Dask's supervisor of one worker process) that restores the environment after each start of its worker.

    Dask sets environment variables in this process, so that the worker inherits them. They include OMP_NUM_THREADS=1,
    with which a later PyTorch study would train on one thread. Workers start concurrently, so the first nanny saves
    the values and the last nanny restores them.
    """

    _starts_in_progress: ClassVar[int] = 0
    _client_variables: ClassVar[dict[str, str | None]] = {}

    async def instantiate(self) -> Status:
        if RestoringNanny._starts_in_progress == 0:
            RestoringNanny._client_variables = {name: os.environ.get(name) for name in self.pre_spawn_env}
        RestoringNanny._starts_in_progress += 1
        try:
            return await super().instantiate()
        finally:
            RestoringNanny._starts_in_progress -= 1
            if RestoringNanny._starts_in_progress == 0:
                _set_variables(RestoringNanny._client_variables)


def _set_variables(variables: dict[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
