"""Name a study's *outsiders*: the members on its roster that it started without. They answer no round.

The opening says who they are. The models of a table study repeat their names in the metadata field `OUTSIDERS`, if its
arithmetic leaves them out. Without that field, an outsider counts as absent from every round, as it did before 0.11.0.
"""

from collections.abc import Collection, Mapping

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Opening
from fedbucket.protocol.documents import find
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store

OUTSIDERS = "outsiders"
LARGEST_SITE = "largest_site"  # beside that field: the largest of the other sites


def read_outsiders(store: Store, settings: FederationSettings) -> tuple[str, ...]:
    """Return the members that a study has started without; empty before its start, and outside a consortium."""
    if not settings.in_consortium or settings.needed_to_start == len(settings.client):
        return ()
    opening = find(store, str(keys.Opening(settings.name)), Opening)
    return list_outsiders(settings, opening) if opening else ()


def read_uncounted(store: Store, settings: FederationSettings, model: int) -> tuple[str, ...]:
    """Return the outsiders that the results of a global model neither count nor treat as absent."""
    if not settings.in_consortium:
        return ()
    if settings.uses_sums:
        return parse_outsiders(open_model(store, settings.name, model).layout.metadata)
    return read_outsiders(store, settings)


def list_counted(store: Store, settings: FederationSettings, model: int) -> list[str]:
    """Return the clients that the results of a global model are about, sorted."""
    outsiders = read_uncounted(store, settings, model)
    return [client for client in settings.roster if client not in outsiders]


def list_outsiders(settings: FederationSettings, opening: Opening) -> tuple[str, ...]:
    """Return the members that an opening starts a study without."""
    if opening.outcome != "started":
        return ()
    return tuple(client for client in settings.roster if client not in opening.ready)


def find_largest_site(settings: FederationSettings, outsiders: Collection[str]) -> str:
    """Return the site with the most declared rows that is no outsider; among equals, the first by id."""
    sites = [client for client in settings.roster if client not in outsiders]
    return max(sites, key=lambda client: settings.declared(client).examples)


def format_outsiders(settings: FederationSettings, outsiders: Collection[str]) -> dict[str, str]:
    """Return the metadata fields."""
    return {OUTSIDERS: ",".join(sorted(outsiders)), LARGEST_SITE: find_largest_site(settings, outsiders)}


def parse_outsiders(metadata: Mapping[str, str]) -> tuple[str, ...]:
    """Return the outsiders that a model's metadata name."""
    return tuple(filter(None, metadata.get(OUTSIDERS, "").split(",")))
