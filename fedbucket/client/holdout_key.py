"""The key by which a site holds out rows under `table.holdout = "secret"`.

Under differential privacy it is a secret that crashes and restored backups keep, because a second split of the same
study could cost a row both totals. Without privacy, and on the scratch ledgers of a trial, it is public.
"""

import hashlib
import hmac

from fedbucket.client.consortium.budgets import dataset_for
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.private_state import open_state
from fedbucket.protocol import keys
from fedbucket.protocol.errors import FedbucketError, LedgerError
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.stores import Store

_PURPOSE = "fedbucket hold-out"


def public_holdout_key(client: str, seed: int = 0) -> bytes:
    """Return a site's key for a study without privacy, or for a trial. `seed` is the setting `train.seed`."""
    return hashlib.sha256(f"{_PURPOSE}/{seed}/{client}".encode()).digest()


def derive_holdout_key(settings: FederationSettings, client: ClientSettings, state: Store | None = None) -> bytes:
    """Return the key of a study: under privacy, from the paying ledger's genesis nonce and the settings' digest.

    A client that has no ledger for the study cannot have released anything to it, and gets the public key.

    Args:
        client: with the study's table selected, whose ledger it is.
        state: the private state; None opens the one in the client's settings.

    Raises:
        LedgerError: the client's own ledger is missing or damaged.
    """
    if settings.table is None or settings.table.holdout != "secret":
        return public_holdout_key(client.id, settings.train.seed)
    return _derive_key(settings, client, state)


def derive_partition_key(
    settings: FederationSettings, client: ClientSettings, state: Store | None, given: bytes | None
) -> bytes:
    """Return the key that assigns rows to blocks. Under privacy it is secret, also if no row is held out.

    Args:
        given: the hold-out key of a trial or a check.
    """
    try:
        key = given or _derive_key(settings, client, state)
    except LedgerError:  # without a ledger, nothing is released
        key = public_holdout_key(client.id, settings.train.seed)
    return hmac.digest(key, b"fedbucket partition", "sha256")


def _derive_key(settings: FederationSettings, client: ClientSettings, state: Store | None) -> bytes:
    guarantee = settings.guarantee
    public = public_holdout_key(client.id, settings.train.seed)
    if guarantee is None:
        return public
    if state is None:
        if client.state is None:
            return public
        state = open_state(client.state, client.identity)
    dataset = dataset_for(client, guarantee)
    if dataset != client.dataset and not any(state.list(keys.ledger(dataset))):
        return public
    nonce = bytes.fromhex(Ledger(state, dataset).chain().genesis.nonce)
    return hmac.digest(nonce, f"{_PURPOSE}/{settings.sha256}".encode(), "sha256")


def preview_holdout_key(settings: FederationSettings, client: ClientSettings) -> bytes:
    """Return the study's key for the counts of a check, or the public one if the ledger is not at hand yet."""
    if settings.study is not None or (client.state or "").startswith("file://"):
        try:
            return derive_holdout_key(settings, client)
        except (FedbucketError, OSError):
            pass  # `approve` and the first round report that
    return public_holdout_key(client.id, settings.train.seed)
