"""A self-tuning federation in memory that estimates a mean, with the production handlers and `take_step`."""

from dataclasses import replace
from functools import partial

import numpy as np

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.api.connect.gradients import take_step
from fedbucket.networks.tasks.fit_warnings import list_fit_warnings
from fedbucket.protocol import keys
from fedbucket.protocol.weights import layout
from tests.support.federations.federation import Federation
from tests.support.federations.masked import MaskedFederation, key_of, public_line
from tests.support.settings import PRIVATE, federation_settings

TUNED = {"name": "fedadam", "learning_rate": 0.015, "beta_1": 0.8, "tau": 1e-6, "self_tuning": True}
PER_EXAMPLE = PRIVATE | {"unit": "example"}
SIZES = {"alder": 900, "birch": 600, "cedar": 300, "doug": 200}


def tuned_settings(rounds=4, masked=False, strategy=None, privacy=None, **sections):
    """Return the settings of four sites with a quorum of three. `strategy` and `privacy` hold changes."""
    roster = [{"id": client, "examples": size, "inbox": f"gs://{client}"} for client, size in SIZES.items()]
    if masked:
        roster = [entry | {"key": public_line(key_of(entry["id"]))} for entry in roster]
        sections["secure_aggregation"] = {"colluding": 1}
    sections["strategy"] = TUNED | (strategy or {})
    sections["privacy"] = PER_EXAMPLE | (privacy or {})
    return federation_settings(rounds=rounds, quorum=3, client=roster, **sections)


def mean_gradients(weights, batch, seeds):
    return {"mean": weights["mean"] - batch[0]}


class TunedFederation(MaskedFederation):
    """Every site repeats `values` up to its size. `tamper` changes the result of alder's training."""

    def __init__(self, settings, values=(8.0,), gradients=mean_gradients, start=0.0):
        super().__init__(settings)
        self.values = np.array(values)
        self.gradients = gradients
        self.tamper = lambda learned: learned
        self.initial = {"mean": np.full(1, start, np.float32)}
        self._uniforms = np.random.default_rng(0).random

    def start(self, **metadata):
        model = layout.dump(self.initial, {"federation": "orchard", "round": "0", **metadata})
        parent_rounds.start(self.parent_bucket, self.settings, model)
        return self

    def client(self, name):
        client = super().client(name) if self.settings.secure_aggregation else Federation.client(self, name)
        return replace(client, learn=partial(self._learn, name))

    def _learn(self, name, assignment):
        examples = (np.resize(self.values, (SIZES[name], 1)),)
        learned = take_step(assignment, self.gradients, examples, None, 512, self._uniforms)
        return self.tamper(learned) if name == "alder" else learned

    def mean(self, number):
        return layout.load(self.read_model(number))["mean"].item()

    def metadata(self, number):
        return layout.layout_of(self.read_model(number)).metadata

    def warnings(self):
        return [notice.code for notice in list_fit_warnings(self.parent_bucket, self.settings, self.settings.rounds)]

    def read_model(self, number):
        return self.parent_bucket.read(str(keys.Model("orchard", number)))
