"""Derive the key that decides which of a site's rows are held out, under `table.holdout = "secret"`.

Under differential privacy the key is secret. It must survive crashes and restored backups, because a second split of
the same study could put a row into both the training and the evaluation sums. The key is public without differential
privacy, and in a trial run, which charges only scratch ledgers.
"""

import hashlib
import hmac
from contextlib import suppress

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
    """Return the site's hold-out key for a study.

    With differential privacy and `table.holdout = "secret"`, the key is derived from the settings' digest and from the
    random nonce in the first entry (the genesis) of the ledger that the study is charged to.

    A client gets the public key if it has no private state, or if the study needs a ledger for another privacy unit
    that does not exist yet. In both cases, the client cannot have released anything to the study.

    Args:
        client: the client's settings with the study's table selected, which determines the ledger.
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
    """Return the key that assigns the rows of a large table to its on-disk blocks.

    Under differential privacy the key is secret, even if the study holds out no rows.

    Args:
        given: the hold-out key of a trial or a check, to use instead of the key from the ledger.
    """
    try:
        key = given or _derive_key(settings, client, state)
    except LedgerError:  # the public key is safe here, because nothing can be released without a ledger
        key = public_holdout_key(client.id, settings.train.seed)
    return hmac.digest(key, b"fedbucket partition", "sha256")


def _derive_key(settings: FederationSettings, client: ClientSettings, state: Store | None) -> bytes:
    """Return the secret key from the ledger's nonce, or the public key in the cases below.

    The key is public without differential privacy, without private state, or if the study needs a ledger for another
    privacy unit that does not exist yet.

    Raises:
        LedgerError: the client's own ledger is missing, or the study's ledger is damaged.
    """
    guarantee = settings.guarantee
    public_key = public_holdout_key(client.id, settings.train.seed)
    if guarantee is None:
        return public_key
    if state is None:
        if client.state is None:
            return public_key
        state = open_state(client.state, client.identity)

    dataset = dataset_for(client, guarantee)  # the name of the ledger that the study is charged to
    # A study with another privacy unit or adjacency than the client's budget uses another ledger, which may not exist.
    is_for_other_unit = dataset != client.dataset
    if is_for_other_unit and not any(state.list(keys.ledger(dataset))):
        return public_key
    genesis = Ledger(state, dataset).chain().genesis
    nonce = bytes.fromhex(genesis.nonce)
    return hmac.digest(nonce, f"{_PURPOSE}/{settings.sha256}".encode(), "sha256")


def preview_holdout_key(settings: FederationSettings, client: ClientSettings) -> bytes:
    """Return the hold-out key with which a data check counts training and held-out rows.

    This is the study's real key if the ledger can already be read, and otherwise the public key. For a study outside a
    consortium, the ledger is read only if it is on a local disk.
    """
    has_local_state = client.state is not None and client.state.startswith("file://")
    if settings.in_consortium or has_local_state:
        with suppress(FedbucketError, OSError):  # `approve` and the first round report an unreadable ledger
            return derive_holdout_key(settings, client)
    return public_holdout_key(client.id, settings.train.seed)
