"""Decide whether a study can run on a table larger than memory, using only the settings and the number of rows.

Such a table is split into *blocks*: files of parsed rows on the site's disk, which are summed separately.
"""

from collections.abc import Mapping
from pathlib import Path

from fedbucket.client.table_choice import describe_other_person
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.blocks.size import count_rows, is_large
from fedbucket.tables.checks.verdict import skipping_malformed
from fedbucket.tables.formats import limits
from fedbucket.tables.rows.parsing import check_row_limit, count_rows_in_memory
from fedbucket.wording import SPACE, series

_IN_FUNCTION = "a cloud function has no disk for blocks; run the site as a job (`fedbucket client job`) instead"
_ALMOST_ALL = 0.995  # larger shares would be displayed as 100 %


def find_block_obstacle(settings: FederationSettings, client: ClientSettings, is_function: bool = False) -> str | None:
    """Return why a client must hold a study's whole table in memory, as a clause; None if it can use blocks."""
    table = settings.table
    if table is None or not settings.uses_sums or table.encoder is not None:
        return "its model is not fitted from sums over columns"
    learner = learner_of(settings)
    if not learner.adds_up:  # the sums over separate blocks would not add up to the whole table's sum
        return learner.needs_all_rows  # the reason, as text
    # A person's rows must fit into one block. If the parent chose the column, it could name one with few values, whose
    # "persons" would exhaust the memory. A local trial (a client without state) has no parent to distrust.
    if table.person is not None and client.person is None and client.state is not None:
        return (
            "only the site may choose the person column by which a table is split into blocks; "
            f"set `person` to {table.person!r} in client.toml"
        )
    person_mismatch = describe_other_person(client, settings)
    if person_mismatch:
        return person_mismatch
    return _IN_FUNCTION if is_function else None


def judge_size(
    source: str | Path, settings: FederationSettings, client: ClientSettings, is_function: bool = False
) -> Notice | None:
    """Warn if a large table must be held in memory. Returns None for a small table, or if blocks can be used.

    Raises:
        LimitExceeded: the table has more rows than the study can handle.
    """
    table = settings.table
    # Blocks support neither the older reading rules (version 1) nor an encoder's texts and images.
    if table is None or table.version == 1 or table.encoder:
        return None
    if not is_large(source, len(table.read_columns)):
        return None

    obstacle = find_block_obstacle(settings, client, is_function)
    # If this bound exceeds a limit, `check_row_limit` counts exactly, and raises only if there are too many rows.
    # It needs to read only one column for that, and any will do.
    rows_upper_bound = count_rows(source)
    columns = table.read_columns
    if obstacle is None:
        if rows_upper_bound > limits.MAX_ROWS:
            check_row_limit(skipping_malformed(source), columns[0], limits.MAX_ROWS)
        return None

    max_rows = count_rows_in_memory(len(columns))
    if rows_upper_bound > max_rows:
        reason = f"this study holds all rows in memory, because {obstacle}"
        check_row_limit(skipping_malformed(source), columns[0], max_rows, reason)
    return Notice("in-memory", "This study holds the whole table in memory.", f"That is because {obstacle}.")


def warn_of_samples(shares: Mapping[str, float]) -> list[Notice]:
    """Warn if baselines were fitted on a sample.

    Args:
        shares: the sampled share of the rows, keyed by the name to display, such as a site's id.
    """
    sampled = [f"{100 * share:.2g}{SPACE}% for {name}" for name, share in shares.items() if share < _ALMOST_ALL]
    sampled += [f"almost all for {name}" for name, share in shares.items() if _ALMOST_ALL <= share < 1]
    if not sampled:
        return []
    detail = (
        f"The share of the training rows is {series(sampled)}. These models could be better if fitted on all rows, so "
        "gains over them may be overstated. The federated model uses every training row, and every model is scored on "
        "all held-out rows."
    )
    return [Notice("sampled-baselines", "The models for comparison were fitted on a sample.", detail)]
