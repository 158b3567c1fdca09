"""What a client's functions tell `fedbucket doctor` of themselves: permissions, privacy ledger, data and keys."""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from fedbucket.client.input_checks import check_data, check_keys
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.rounds import Client
from fedbucket.exchange import keys
from fedbucket.exchange.errors import FedbucketError
from fedbucket.exchange.probing import Finding, Right, Witness, told
from fedbucket.exchange.settings import Agreement
from fedbucket.exchange.stores import Store

_OTHER = "somebody-else"  # no client needs to be called so: a right on this folder is one on everybody's


def witness(
    client: Client, clock: Callable[[], float], environment: Mapping[str, str], folder: Path = Path()
) -> Witness:
    """Return the witness that answers probes in private state; `folder` is what a relative `data` path starts from."""

    def checks() -> Iterator[Finding]:
        yield from _account(client)
        yield check_data(client.settings, folder)
        yield from check_keys(client)

    return Witness(client.state, lambda: _rights(client), checks, Path(__file__).parent, clock, told(environment))


def _rights(client: Client) -> Iterator[Right]:
    for agreement in client.settings.agreement:
        if client.inbox is not None:
            yield Right(client.inbox, "list", keys.tickets(agreement.federation))
            yield Right(client.inbox, "create in", keys.tickets(agreement.federation), granted=False)
        yield from _rights_at_parent(client.settings.id, agreement.federation, client.open_parent(agreement))
    for membership in client.settings.consortium:
        study = keys.study_name(membership.name, "probe")
        parent = client.open_parent(Agreement(federation=study, task="", parent=membership.parent))
        yield from _rights_at_parent(client.settings.id, study, parent)


def _rights_at_parent(client: str, federation: str, parent: Store) -> Iterator[Right]:
    """Yield what docs/concepts/architecture.md grants and denies, as far as it may be tried without harm."""
    own, models = keys.updates(federation, client), keys.models(federation)
    yield Right(parent, "list", models)
    yield Right(parent, "list", own)
    yield Right(parent, "create in", own)
    yield Right(parent, "delete from", own, granted=False)
    yield Right(parent, "create in", models, granted=False)
    for others in (keys.updates(federation, _OTHER), keys.everything(federation)):
        yield Right(parent, "list", others, granted=False)
        yield Right(parent, "create in", others, granted=False)


def _account(client: Client) -> Iterator[Finding]:
    """Yield whether the privacy account is there and whole; without a budget there need be none."""
    if client.settings.budget is None:
        return
    tried = f"privacy ledger of {client.settings.dataset!r} in {client.state.url}"
    try:
        Ledger(client.state, client.settings.dataset).read()
    except FedbucketError as error:
        todo = (
            "restore private state from the bucket's object versions; for data that were never used: `fedbucket "
            "privacy open`"
        )
        yield Finding(check=tried, sound=False, came=str(error), todo=todo)
    else:
        yield Finding(check=tried, sound=True, came="present and intact")
