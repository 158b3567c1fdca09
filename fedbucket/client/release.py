"""Compute a round's release and store it in private state, or find the one that is already stored."""

import logging
from contextlib import suppress
from dataclasses import replace

from fedbucket.client.assignment import Assignment
from fedbucket.client.attempts import attempting
from fedbucket.client.checkpoints import Checkpoints
from fedbucket.client.context import Client
from fedbucket.client.ledger.forecast import describe_shortfall
from fedbucket.client.ledger.holdout_rules import note_disjoint_sets
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.releases import record_release, snapshot_checked_ledgers
from fedbucket.client.ledger.round_account import RoundAccount
from fedbucket.client.ledger.without_dp import has_begun_earlier, record_without_dp
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.round_status import is_round_open
from fedbucket.client.update import Masks, update_file
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import (
    AlreadyExists,
    BudgetExceeded,
    DifferentContent,
    FedbucketError,
    RoundClosed,
    SettingsError,
    TableChanged,
)
from fedbucket.protocol.records import Withdrawal
from fedbucket.protocol.settings import Agreement, FederationSettings
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)


def find_release(client: Client, settings: FederationSettings, round_: int) -> tuple[keys.Release, bytes] | None:
    """Return the round's stored release, or None; raises LedgerError if it does not match its charge."""
    stored = {info.key for info in client.state.list(keys.Release.prefix(federation=settings.name, round=round_))}
    for release in (keys.Release(settings.name, round_), keys.Release(settings.name, round_, withdrawn=True)):
        if str(release) in stored:
            data = client.state.read(str(release), limit=ANY_SIZE)
            if not release.withdrawn and settings.guarantee is not None:
                snapshot = snapshot_checked_ledgers(client.state, client.entries)
                record_release(Ledger(client.state, client.settings.dataset, client.entries, snapshot), release, data)
            return release, data
    return None


def refuse_shared_state(client: Client, release: keys.Release, data: bytes) -> None:
    """Raise SettingsError if the stored release belongs to another client that uses the same state bucket."""
    owner: str | None = None
    with suppress(FedbucketError):  # a damaged release is reported by the parent
        if release.withdrawn:
            owner = Withdrawal.from_bytes(data, str(release)).client
        else:
            owner = layout.layout_of(data).metadata.get("client")
    if owner not in {None, client.settings.id}:
        message = f"state: {client.state.url} holds the releases of {owner}; give each client its own state"
        raise SettingsError(client.settings.id, [message])


def compute_release(
    client: Client,
    agreement: Agreement,
    settings: FederationSettings,
    round_: int,
    parent: Store,
    model_sha256: str | None,
    begun: float,
    table: str = "",
) -> tuple[keys.Release, bytes] | None:
    """Train, and store the release. Return None, without a charge, if the round closed during training.

    A client that is not the federation's trainer only checks the budget, and returns a withdrawal or None.

    Args:
        table: the digest of a study's table, as it was checked before this call.
    """
    mechanism = mechanism_of(settings, client.settings.id, round_)
    account = None
    if mechanism:
        account = RoundAccount(client.settings, client.state, settings, round_, mechanism, client.entries)
        if client.study is not None:
            account = replace(account, check_consortiums=client.study.check_ledger)
    is_trainer = settings.is_external == client.has_external_weights
    has_minimum = settings.sends_exact_sums and client.settings.min_rows is not None
    began_earlier = has_minimum and has_begun_earlier(client.state, client.settings.dataset, settings.name)
    try:
        is_first = round_ == 0
        if account:
            # Before training, so that no work is wasted on an impossible release.
            account.check(parent, charge_follows=is_trainer)
        if not is_trainer:
            return None
        if account:
            is_first = _check_first_charge(client, settings, round_, account)
        model = client.downloaded_model or _read_model(parent, settings.name, round_, model_sha256)
        if mechanism:
            mechanism.refuse_impossible_release(layout.load(model))
        with attempting(client.state, settings.name, round_, client.time_limit):
            saves = _open_checkpoints(client, settings, round_, parent, model, begun, table)
            assignment = Assignment(
                agreement, settings, round_, model, mechanism, saves, is_first, began_earlier, client.settings
            )
            learned = client.learn(assignment)
        if not is_round_open(client, parent, settings, round_):
            raise RoundClosed(f"round {round_} of {settings.name} closed; the update is discarded")
        if client.study is not None:
            _require_same_table(settings, table, client.study.fix_table())
        if mechanism and mechanism.held_out:
            note_disjoint_sets(client.state, client.settings.dataset, settings)
        masks = _make_masker(client, agreement, settings, round_, model)
        update = update_file(client.settings.id, client.normals, account, settings.name, round_, model, learned, masks)
    except RoundClosed as closed:
        log.info("%s: nothing was charged or stored", closed)
        return None
    except BudgetExceeded as error:
        log.error("BudgetExceeded: %s skips round %d of %s: %s", client.settings.id, round_, settings.name, error)
        return store_withdrawal(client, settings.name, round_)
    if mechanism is None:
        record_without_dp(client.state, client.settings.dataset, settings)
    kept = _store_release(client, keys.Release(settings.name, round_), update)
    if account:
        account.record_release(*kept)
    return kept


def store_withdrawal(client: Client, federation: str, round_: int) -> tuple[keys.Release, bytes]:
    """Store a withdrawal as the round's release, and return the release that is read back."""
    withdrawal = Withdrawal(federation=federation, round=round_, client=client.settings.id)
    return _store_release(client, keys.Release(federation, round_, withdrawn=True), withdrawal.to_bytes())


def _require_same_table(settings: FederationSettings, before: str, now: str) -> None:
    if before != now:
        raise TableChanged(f"another table was confirmed for {settings.name} during training, which starts again")


def _check_first_charge(client: Client, settings: FederationSettings, round_: int, account: RoundAccount) -> bool:
    """Return whether the federation has no charge yet; if so, warn if the budget cannot pay for its other rounds."""
    if settings.sha256 in account.chain().costs:
        return False
    chain = Ledger(client.state, client.settings.dataset, client.entries).chain()  # another process may have charged
    if settings.sha256 in chain.costs:
        return False
    shortfall = describe_shortfall(client.settings, settings, chain.genesis, list(chain.charges.values()), round_)
    if shortfall:
        log.warning("%s: %s", settings.name, shortfall)
    return True


def _make_masker(
    client: Client, agreement: Agreement, settings: FederationSettings, round_: int, model: bytes
) -> Masks | None:
    """Return the function that masks the update; None without secure aggregation."""
    if settings.secure_aggregation is None:
        return None
    from fedbucket.client.masking.unmasking import masks_of  # imported lazily: needs the extra "secure"

    return masks_of(client, agreement, settings, round_, model)


def _open_checkpoints(
    client: Client, settings: FederationSettings, round_: int, parent: Store, model: bytes, begun: float, table: str
) -> Checkpoints:
    """Return the round's checkpoints. One is only saved from, and resumed on, the same table."""

    def training() -> dict[str, str]:
        identity = {"client": client.settings.id, "settings_sha256": settings.sha256, "model_sha256": sha256(model)}
        if table:
            return identity | {"table_sha256": table}
        return identity

    def is_open() -> bool:
        if client.study is not None:
            _require_same_table(settings, table, client.study.check_table())
        return is_round_open(client, parent, settings, round_)

    return Checkpoints(client.state, settings.name, round_, training, client.pace, begun, is_open)


def _read_model(parent: Store, federation: str, round_: int, model_sha256: str | None) -> bytes:
    key = str(keys.Model(federation, round_))
    model = parent.read(key, limit=ANY_SIZE)
    if model_sha256 is not None and sha256(model) != model_sha256:
        raise DifferentContent(f"{key} in {parent.url} has SHA-256 {sha256(model)}, the ticket names {model_sha256}")
    return model


def _store_release(client: Client, release: keys.Release, data: bytes) -> tuple[keys.Release, bytes]:
    """Store `data` as the round's release, and return the release that is read back. The first write wins."""
    try:
        client.state.create(str(release), data)
    except AlreadyExists:
        log.warning(
            "%s: another process of %s answered first, and its answer is kept: two processes are doing the same work",
            release,
            client.settings.id,
        )
    else:
        client.on_release(release)
    return release, client.state.read(str(release), limit=ANY_SIZE)
