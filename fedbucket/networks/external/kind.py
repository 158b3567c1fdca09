"""The kind of model for `trainer = "external"`: each site trains with its own code, and fedbucket averages weights."""

import logging
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedbucket.learners.kind import Description
from fedbucket.networks.tasks.initial_weights import given_weights, read_metadata
from fedbucket.networks.tasks.kind import TaskKind
from fedbucket.networks.tasks.mean_notices import disclose_moment_weights
from fedbucket.networks.tasks.tensor_roles import list_trained, list_untrained, map_tied_names
from fedbucket.networks.tasks.training_plan import LINEAR_LAYERS, add_training_plan
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.level import LEVEL
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import BASE, make_buffer_metadata
from fedbucket.protocol.settings.external import INITIAL_WEIGHTS
from fedbucket.protocol.weights import layout

if TYPE_CHECKING:
    from fedbucket.learners.site import Site, SiteAccess

log = logging.getLogger(__name__)


class ExternalKind(TaskKind):
    """A model of which fedbucket sees only named tensors, and neither the training code nor the data.

    Sites send their updates with `fedbucket.connect` or `fedbucket client submit`.
    """

    holds_out_rows = False
    init_file = INITIAL_WEIGHTS

    def initial_model(self, init: Path | None = None) -> bytes:
        """Return global model 0 with the weights in `init`; raise TaskError if they are missing or unsuitable."""
        if init is None:
            raise TaskError(
                f"{self.settings.name} has no initial weights: expected {INITIAL_WEIGHTS} beside federation.toml, or "
                "--init FILE"
            )
        weights = given_weights(init)
        # Tied tensors are one weight under several names.
        for name, first_name in map_tied_names(self.settings, weights).items():
            if not np.array_equal(weights[name], weights[first_name]):
                raise TaskError(f"{init}: train.tied joins {first_name!r} and {name!r}, but their values differ")
        untrained = list_untrained(self.settings, weights)
        metadata = {"federation": self.settings.name, "round": "0"} | make_buffer_metadata(self.settings, untrained)
        lacks_names = "arr_0" in weights  # NumPy's name for the first unnamed array
        has_server_optimizer = self.settings.strategy.keeps_state
        if not self.settings.takes_finished_weights:
            if not list_trained(self.settings, weights):
                raise TaskError(f"{init}: train.untrained leaves no weight to train")
            metadata |= read_metadata(init.read_bytes(), BASE, LINEAR_LAYERS, LEVEL)  # what the weights do not show
        elif has_server_optimizer and lacks_names and not untrained:
            # The server optimizer must skip running statistics such as batch norm's variances.
            notice = Notice(
                "unchecked-weights",
                f"the tensors of {init} have no names, so running statistics cannot be recognised",
                remedy="List those statistics in train.untrained, or the server optimizer can make a variance negative",
            )
            log.warning("%s", notice.line)
        return layout.dump(weights, add_training_plan(self.settings, weights, metadata))

    def extract_init(self, model: bytes) -> bytes:
        """Return the model unchanged, because it is itself a valid file of initial weights."""
        return model

    def describe(self) -> Description:
        model = "A model that each member trains with its own code"
        if self.settings.metrics.share == "open" or self.settings.metrics.private_score:
            return super().describe()._replace(model=model)
        uploads = "Only floating-point tensors are uploaded, and no metrics."
        return Description(model, (uploads, *disclose_moment_weights(self.settings)))

    def load_task(self) -> object:
        raise self._make_training_error()

    def open_site(self, access: "SiteAccess") -> "Site":
        raise self._make_training_error()

    def _make_training_error(self) -> TaskError:
        return TaskError(
            f'{self.settings.name} has trainer = "external": each site\'s own code trains and evaluates it, with '
            "fedbucket.connect() or `fedbucket client fetch` and `client submit`. To try it on this machine, run "
            "`fedbucket emulate` on its federation.toml. To rehearse it in one call, use fedbucket.simulate()"
        )
