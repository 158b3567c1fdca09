"""One site's part in a study with a NumPy task: preflight and training."""

from fedbucket.client.assignment import Assignment
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.update import Learned
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.networks.arrays.kind import ArrayKind
from fedbucket.networks.arrays.training import ArrayTraining


class ArraySite(Site):
    """Checks and trains a NumPy task."""

    def __init__(self, kind: ArrayKind, access: SiteAccess) -> None:
        super().__init__(kind.settings, access)
        self._kind = kind
        # Train the task that `kind` loads, and ignore the path and table that `load` is called with.
        self._training = ArrayTraining(access.client, access.folder, access.cache, load=lambda *_: kind.load_task())

    def update(self, assignment: Assignment, /) -> Learned:
        return self._training(assignment)

    def check(self) -> PreflightResult:
        return self._training.run_preflight(self.settings)

    def load_pretrained(self) -> None:
        self._kind.load_task().initial_weights(self.settings.train.seed)
