"""Let `start` be repeated for a regression that an earlier version of fedbucket has published."""

from collections.abc import Collection
from contextlib import suppress

from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store


def keep_site_penalty(settings: FederationSettings, store: Store, chosen: Collection[str]) -> FederationSettings:
    """Leave out the default `site_penalty` if the study is already published without it."""
    table = settings.table
    if table is None or not table.is_regression or f"table.{table.model}.site_penalty" in chosen:
        return settings
    with suppress(NotFound):
        published = read_settings(store, settings.name).table
        if published is not None and published.is_regression and not published.regression.site_penalty:
            section = table.regression.model_copy(update={"site_penalty": False})
            return settings.model_copy(update={"table": table.model_copy(update={table.model: section})})
    return settings
