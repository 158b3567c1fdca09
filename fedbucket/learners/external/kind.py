"""Weights that each client's own code trains, as a kind of model."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedbucket.exchange.errors import TaskError
from fedbucket.exchange.public import name_buffers
from fedbucket.exchange.settings.external import INITIAL_WEIGHTS
from fedbucket.exchange.weights import layout
from fedbucket.learners.kind import Description
from fedbucket.learners.tasks.initial_weights import given_weights
from fedbucket.learners.tasks.kind import TaskKind

if TYPE_CHECKING:
    from fedbucket.learners.site import Site, SiteAccess


class ExternalKind(TaskKind):
    """Named tensors without code or data. Their updates come from `fedbucket.connect` or `fedbucket client submit`."""

    holds_out_rows = False
    init_file = INITIAL_WEIGHTS

    def initial_model(self, init: Path | None = None) -> bytes:
        if init is None:
            raise TaskError(
                f"{self.settings.name} has no initial weights: expected {INITIAL_WEIGHTS} beside federation.toml, or "
                "--init FILE"
            )
        weights = given_weights(init)
        statistics = (name for name in weights if name.endswith(("running_mean", "running_var")))
        metadata = {"federation": self.settings.name, "round": "0"}
        return layout.dump(weights, metadata | name_buffers(self.settings, statistics))

    def extract_init(self, model: bytes) -> bytes:
        return model

    def describe(self) -> Description:
        return Description(
            "A model that each member trains with its own code",
            ("Only floating-point tensors are uploaded, and no metrics.",),
        )

    def load_task(self) -> object:
        raise self._refuse_to_train()

    def open_site(self, access: "SiteAccess") -> "Site[Any]":
        raise self._refuse_to_train()

    def _refuse_to_train(self) -> TaskError:
        return TaskError(
            f'{self.settings.name} has trainer = "external": each client\'s own code trains and evaluates it, with '
            "fedbucket.connect() or `fedbucket client fetch` and `client submit`. To try it on this machine, run "
            "`fedbucket emulate`"
        )
