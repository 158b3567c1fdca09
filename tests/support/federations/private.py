"""In-memory federations with differential privacy, and independent calculations of ε."""

import json
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import dp_accounting
import numpy as np
from dp_accounting.pld import PLDAccountant
from numpy.typing import NDArray
from scipy.optimize import brentq
from scipy.stats import norm

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger.ledger import Ledger, Spending
from fedbucket.client.privacy.accounting import GaussianRelease
from fedbucket.client.rounds import Client
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.protocol import keys
from fedbucket.protocol.settings import FederationSettings, NoPrivacy
from fedbucket.protocol.weights import layout
from tests.support.federations.federation import Federation
from tests.support.neural.task_file import task, write_data, write_task
from tests.support.settings import PRIVATE, client_settings, federation_settings

PAIR = ("alder", "birch")
EPSILON = 8.0  # as in PRIVATE
DELTA = 1e-5
MECHANISMS: dict[str, dict[str, Any]] = {
    "client": PRIVATE,
    "example": PRIVATE | {"unit": "example"},
    "dp-sgd": {
        "mechanism": "dp-sgd",
        "epsilon": EPSILON,
        "delta": DELTA,
        "clip_norm": 1.0,
        "sampling_probability": 0.5,
    },
}
# Keys in a client's private state: the ledger's prefix, and the release (the stored answer) of round 0.
LEDGER = "ledger/data/"
RELEASE = str(keys.Release("orchard", 0))
WITHDRAWN = str(keys.Release("orchard", 0, withdrawn=True))
# Keys in the parent bucket: alder's answers in round 0.
UPDATE = str(keys.Answer("orchard", "alder", 0))
UPDATE_WITHDRAWN = str(keys.Answer("orchard", "alder", 0, withdrawn=True))


def agreed_settings(
    mechanism: str, rounds: int = 2, clients: tuple[str, ...] = PAIR, **sections: Any
) -> FederationSettings:
    """Return settings with one of MECHANISMS. By default, the quorum is the whole roster."""
    quorum = sections.pop("quorum", len(clients))
    return federation_settings(clients, rounds=rounds, quorum=quorum, privacy=MECHANISMS[mechanism], **sections)


class PrivateFederation(Federation):
    """A federation in which the clients' own settings, training and noise can be changed.

    Attributes:
        change: transforms each new instance of a client. `set_budget` and `stub_training` both replace it, so only
            the latest such call has an effect.
        noise_draws: (client, values) for each draw of noise.
    """

    def __init__(self, settings: FederationSettings) -> None:
        super().__init__(settings, noisy=True)
        self.change: Callable[[Client], Client] = lambda client: client
        self.noise_draws: list[tuple[str, NDArray[np.float64]]] = []

    def client(self, name: str) -> Client:
        client = super().client(name)

        def normals(count: int) -> NDArray[np.float64]:
            noise = client.normals(count)
            self.noise_draws.append((name, noise))
            return noise

        return self.change(replace(client, normals=normals))

    def opened(self) -> "PrivateFederation":
        """Start the federation and send the tickets of round 0, but let no client answer yet."""
        self.start()
        self.offline = set(self.settings.roster)
        self.deliver_all()
        self.offline.clear()
        return self

    def train(self, client: str = "alder", round_: int = 0) -> None:
        client_rounds.train(self.client(client), self.settings.name, round_)

    def set_budget(self, epsilon: float, *clients: str) -> None:
        """Set the budget of these clients, by default of alder."""
        chosen_clients = clients or ("alder",)

        def change(client: Client) -> Client:
            if client.settings.id not in chosen_clients:
                return client
            assert client.settings.budget is not None
            budget = client.settings.budget.model_copy(update={"epsilon": epsilon})
            return replace(client, settings=client.settings.model_copy(update={"budget": budget}))

        self.change = change

    def stub_training(self, learned: Learned) -> None:
        """Make every client's training return `learned`."""
        self.change = lambda client: replace(client, learn=lambda *_: learned)

    def charges(self, client: str = "alder") -> list[tuple[str, int]]:
        """Return (federation, round) of all charges of a client."""
        _, charges, _ = Ledger(self.states[client], "data").read()
        return [(charge.federation, charge.round) for charge in charges]

    def update(self, client: str = "alder", round_: int = 0) -> tuple[dict[str, NDArray[Any]], dict[str, str]]:
        """Return an update's tensors and metadata."""
        data = self.parent_bucket.read(str(keys.Answer(self.settings.name, client, round_)))
        return layout.load(data), layout.layout_of(data).metadata

    def run_rounds(self, rounds: int) -> "PrivateFederation":
        """Deliver events until `rounds` rounds have closed."""
        self.deliver_until(keys.Model(self.settings.name, rounds))
        return self

    def statement(self, client: str = "alder", round_: int = 0) -> dict[str, Any]:
        """Return an update's privacy statement."""
        _, metadata = self.update(client, round_)
        return json.loads(metadata["privacy"])


def with_history(federation: PrivateFederation) -> PrivateFederation:
    """Add a small charge of another federation to alder's ledger, and raise alder's budget to cover it."""
    release = GaussianRelease(noise_multiplier=50.0)  # much noise, and so a small ε
    earlier = Spending(federation="meadow", settings_sha256="e" * 64, round=0, mechanism="test", events=(release,))
    budget = federation.client("alder").settings.budget
    Ledger(federation.states["alder"], "data").charge(budget, earlier)
    federation.set_budget(1.1 * EPSILON)
    return federation


def gaussian_epsilon(multipliers: list[float]) -> float:
    """Return the ε of Gaussian releases from the Gaussian DP curve, independently of the code under test."""
    mu = math.sqrt(sum(multiplier**-2 for multiplier in multipliers))

    def excess_delta(epsilon: float) -> float:
        """Return the δ that μ-Gaussian DP has at this ε, minus DELTA."""
        return norm.cdf(mu / 2 - epsilon / mu) - math.exp(epsilon) * norm.cdf(-mu / 2 - epsilon / mu) - DELTA

    return brentq(excess_delta, 0, 100)


def oracle_epsilon(gaussians: list[float], sampled: list[tuple[float, float, int]]) -> float:
    """Return dp-accounting's ε for Gaussian noise multipliers and sampled (rate, multiplier, steps) events."""
    accountant = PLDAccountant(dp_accounting.NeighboringRelation.ADD_OR_REMOVE_ONE)
    for multiplier in gaussians:
        accountant.compose(dp_accounting.GaussianDpEvent(multiplier))
    for rate, multiplier, steps in sampled:
        step = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(multiplier))
        accountant.compose(dp_accounting.SelfComposedDpEvent(step, steps))
    return float(accountant.get_epsilon(DELTA))


def federation_with_task(folder: Path, settings: FederationSettings, *extra_code: str) -> PrivateFederation:
    """Return a federation in which alder trains a real task on twelve examples."""
    write_task(folder, *extra_code)
    write_data(folder / "own.npz")
    federation = PrivateFederation(settings)
    site_settings = client_settings("alder", settings).model_copy(update={"data": "own.npz"})
    generator = np.random.default_rng(5)
    learn = LocalTraining(site_settings, folder, generator.standard_normal, generator.random)
    federation.change = lambda client: replace(client, learn=learn)
    # Build model 0 without the DP checks, so that tests can offer a client an unsupported model.
    without_dp = settings.model_copy(update={"privacy": NoPrivacy(mechanism="none")})
    parent_rounds.start(federation.parent_bucket, settings, initial_model(task(folder, *extra_code), without_dp))
    return federation


def outcome(federation: PrivateFederation, client: str) -> tuple[str | None, str]:
    """Let the parent validate a client's first update, and return the rejection code and the outcome."""
    parent_rounds.record(federation.parent, keys.Answer("orchard", client, 0))
    receipt = federation.receipt(client, 0)
    code = receipt.code.value if receipt.code else None
    return code, receipt.outcome
