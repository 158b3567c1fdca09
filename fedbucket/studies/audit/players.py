"""The simulated clients of an audit. They use the production handlers, with buckets in memory."""

from fedbucket.client.assignment import Learn
from fedbucket.client.checkpoints import Pace
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.privacy.mechanisms import Mechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.rounds import Client
from fedbucket.protocol.settings import Agreement, Budget, ClientSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.memory import MemoryStore


def client_settings(mechanism: Mechanism, client: str) -> ClientSettings:
    """Return a client's settings with an agreement and a budget that admit the federation.

    `task`, `data` and `key` are placeholders: an audit gives the client its training function and masking key directly.
    """
    privacy = mechanism.privacy
    agreement = Agreement(
        federation=mechanism.settings.name,
        task="",
        settings_sha256=mechanism.settings.sha256,
        mechanisms=(privacy.mechanism,),
        max_epsilon=privacy.epsilon,
        share_metrics=True,
        key="env:KEY" if mechanism.settings.secure_aggregation else None,
    )
    budget = Budget(unit=privacy.unit, adjacency=privacy.adjacency, epsilon=privacy.epsilon, delta=privacy.delta)
    return ClientSettings(id=client, data="", budget=budget, agreement=(agreement,))


def make_audited_client(mechanism: Mechanism, client: str, parent: Store, learn: Learn, normals: NoiseSource) -> Client:
    """Return a client with a new privacy ledger, whose updates go to the bucket `parent`.

    Args:
        normals: draws standard normal values for the privacy noise.
    """
    state = MemoryStore(clock=lambda: 0.0)
    settings = client_settings(mechanism, client)
    Ledger(state, settings.dataset).open(mechanism.privacy.unit, mechanism.privacy.adjacency, nonce=bytes(32))
    return Client(
        settings=settings,
        open_parent=lambda _: parent,
        inbox=None,
        state=state,
        learn=learn,
        has_external_weights=mechanism.settings.is_external,
        normals=normals,
        time_limit=0,  # no other process trains the same round, so there is none to wait for
        pace=Pace(clock=lambda: 0.0),
    )
