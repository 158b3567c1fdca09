"""The recipe for a privacy mechanism: a settings class, a module, and an entry in the table of mechanisms."""

import json
from pathlib import Path

import pytest

from tests.repository.recipes.copies import Copy

SETTINGS = "fedbucket/protocol/settings/privacy.py"
TABLE = "fedbucket/client/privacy/mechanisms/__init__.py"
MODULE = "fedbucket/client/privacy/mechanisms/gaussian.py"

SETTINGS_CLASS = '''class GaussianPrivacy(Guarantee):
    """Gaussian noise on each round's clipped difference."""

    title: ClassVar[str] = "Gaussian noise"
    knows_noise: ClassVar[bool] = True
    mechanism: Literal["gaussian"]
    unit: Literal["client"] = "client"
    adjacency: Literal["replace-one"] = "replace-one"

    def training_conflict(self, train: TrainSettings) -> str | None:
        return "train.momentum: not with gaussian" if train.momentum else None

    def sensitivity(self, train: TrainSettings, num_examples: int) -> float:
        return client_sensitivity(self.clip_norm)


'''

MECHANISM = '''"""Gaussian noise on the clipped difference."""

import math

from fedbucket.client.privacy.accounting import GaussianRelease
from fedbucket.protocol.privacy.sampled_loss import calibrate_multiplier
from fedbucket.client.privacy.clipping import clip_l2
from fedbucket.client.privacy.lattice import padded_sensitivity, check_fits_lattice, release_tensors
from fedbucket.client.privacy.mechanisms.mechanism import Mechanism


def make_gaussian(settings, privacy, client):
    multiplier = calibrate_multiplier(privacy.epsilon, privacy.delta, settings.rounds)
    sensitivity = privacy.sensitivity(settings.train, 1)
    return GaussianMechanism(settings, privacy, client, sensitivity, GaussianRelease(multiplier))


class GaussianMechanism(Mechanism):
    def check(self, dimension, largest=math.inf):
        check_fits_lattice(self.privacy.clip_norm, self.noise_sd(dimension))

    def release(self, difference, normals):
        clipped = clip_l2(difference, self.privacy.clip_norm).tensors
        dimension = sum(tensor.size for tensor in clipped.values())
        return release_tensors(clipped, self.noise_sd(dimension), normals), self.statement

    def noise_sd(self, dimension):
        z = self.event.noise_multiplier
        return z * padded_sensitivity(self.sensitivity, z, dimension)

    @property
    def update_bound(self):
        return self.privacy.clip_norm
'''

PROGRAM = """
import json
import numpy as np
from fedbucket.aggregator.diagnostics import inspection
from fedbucket.client.privacy.noise_level import describe_noise
from fedbucket.client.update import Learned
from fedbucket.protocol.errors import SettingsError
from fedbucket.reports.content.facts import read
from fedbucket.reports.content.privacy_section import describe_privacy
from tests.support.federations.arithmetic import FIRST
from tests.support.federations.private import PrivateFederation
from tests.support.settings import federation_settings

privacy = {"mechanism": "gaussian", "epsilon": 8.0, "delta": 1e-5, "clip_norm": 1.0}
settings = federation_settings(rounds=2, privacy=privacy)
federation = PrivateFederation(settings).start()
federation.deliver_all()
try:
    federation_settings(privacy=privacy, train={"momentum": 0.5})
except SettingsError as error:
    refused = str(error)
print(json.dumps({
    "statement": federation.statement("alder"),
    "charges": federation.charges("alder"),
    "models": len(federation.models),
    "verdicts": [verdict.verdict for verdict in inspection.verify(federation.parent_bucket, "orchard")],
    "noise": describe_noise(settings, 10),
    "page": describe_privacy(read({"privacy": settings.privacy.model_dump(mode="json")}, [])).mechanism,
    "refused": refused,
}))
"""


@pytest.mark.slow
def test_new_mechanism_needs_three_files(
    tmp_path: Path,
) -> None:
    copy = Copy(tmp_path)
    copy.edit(
        SETTINGS,
        ("Privacy = Annotated[", f"{SETTINGS_CLASS}Privacy = Annotated["),
        ("| DpSgdPrivacy,", "| DpSgdPrivacy | GaussianPrivacy,"),
    )
    copy.add(MODULE, MECHANISM)
    copy.edit(
        TABLE,
        (
            "from fedbucket.protocol.errors import",
            "from fedbucket.client.privacy.mechanisms.gaussian import make_gaussian\n"
            "from fedbucket.protocol.settings.privacy import GaussianPrivacy\n"
            "from fedbucket.protocol.errors import",
        ),
        ("    DpSgdPrivacy: make_dp_sgd,\n", "    DpSgdPrivacy: make_dp_sgd,\n    GaussianPrivacy: make_gaussian,\n"),
    )
    assert copy.touched == {SETTINGS, MODULE, TABLE}
    report = json.loads(copy.run(PROGRAM))
    assert report["statement"]["mechanism"] == "gaussian"
    assert report["statement"]["epsilon_federation"] <= 8.0
    assert report["charges"] == [["orchard", 0], ["orchard", 1]]
    assert report["models"] == 3  # the initial model, and one per round
    assert report["verdicts"] == ["good", "good"]
    assert "the noise in the average of all 3 sites" in report["noise"]
    assert "Gaussian noise, clip norm 1" in report["page"]
    assert "not with gaussian" in report["refused"]
