"""Open a client's `Site`, the object that holds its rows and computes its updates for one federation."""

import logging
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from fedbucket.client.assignment import Assignment
from fedbucket.client.started_reading import is_reading_of, keep_started_reading
from fedbucket.client.update import Learned
from fedbucket.learners.built_in import task_file
from fedbucket.learners.kind import ModelKind
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import FederationSettings

log = logging.getLogger(__name__)

_IDLE_RANKS_WARNING = (
    "%s: rank 0 computes this study alone, and the other ranks wait. Ranks share the work only in PyTorch rounds "
    'with privacy.unit = "example": DP-SGD, or one full-batch step'
)


def has_encoder_libraries() -> bool:
    """Return whether the libraries that a pretrained encoder needs besides PyTorch are installed."""
    return all(find_spec(library) is not None for library in ("transformers", "PIL"))


def open_site(settings: FederationSettings, access: SiteAccess, task: Path | None) -> Site:
    """Return the `Site` for a task's file, or for a built-in model. torch is imported only if the model needs it.

    Raises:
        TaskError: the task does not fit the model, or torch is needed and not installed.
    """
    return find_installed_kind(settings, task).open_site(access)


def find_installed_kind(settings: FederationSettings, task: Path | None) -> ModelKind:
    """Return a study's kind of model; raises TaskError if it trains with torch, which is not installed."""
    kind = kind_of(settings, task)
    # An encoder study needs torch too, but only to embed its rows. Its model is fitted from sums.
    trains_with_torch = kind.needs_torch and not settings.uses_sums
    if trains_with_torch and find_spec("torch") is None:
        if task is not None and not task.exists():
            raise TaskError(f"{task}: no such file; expected the task that the agreement names")
        subject = task.name if task else settings.name
        raise TaskError(
            f"{subject} trains with PyTorch, which is not installed here: install "
            "'fedbucket[client]', or build the function with `fedbucket package --task` instead of --tables"
        )
    return kind


class SiteUpdates:
    """Computes a deployed client's updates, as its `Learn` callback.

    It caches the `Site` of the most recent federation, so that later rounds need not load the task and rows again.
    """

    def __init__(self, access: SiteAccess) -> None:
        self._access = access
        self._sites: dict[tuple[str, Path], Site] = {}  # at most one entry, by settings digest and task file

    def __call__(self, assignment: Assignment, /) -> Learned:
        task = task_file(self._access.folder, assignment.agreement.task)
        key = (assignment.settings.sha256, task)
        client = assignment.client or self._access.client  # a study may use another table than the default one
        site = self._sites.get(key)  # read only once, because a concurrent call for another study may replace the dict
        if site is None or not is_reading_of(site.access.client, client):
            client = keep_started_reading(client, assignment.settings, self._access.state)
            site = open_site(assignment.settings, replace(self._access, client=client), task)
            self._sites = {key: site}
            if self._access.ranks is not None and not site.uses_ranks:  # ranks are the processes of a torchrun job
                log.warning(_IDLE_RANKS_WARNING, assignment.settings.name)
        try:
            return site.update(assignment)
        except TaskError:
            self._sites = {}  # reload the task at the next attempt, in case its file has been fixed
            raise

    @property
    def is_function(self) -> bool:
        """Whether the client runs in a cloud function."""
        return self._access.is_function

    def close_study(self, name: str) -> None:
        """Free the rows of a study."""
        self._sites = {key: site for key, site in self._sites.items() if site.settings.name != name}

    def close_sites(self, data: str) -> None:
        """Free the rows that were read from `data`."""
        self._sites = {key: site for key, site in self._sites.items() if site.access.client.data != data}
