"""Check a consortium member's table and model before the member tells the parent that it is ready for a study.

The parent sees whether the check passes, so the check must not depend on any cell's value.
"""

import os
from pathlib import Path

from fedbucket.client.blocks import choose_engine
from fedbucket.client.bucket_images import DigestCache, locate_images
from fedbucket.client.consortium.approved_reading import preview_study_reading
from fedbucket.client.data import choose_download_scratch, client_source
from fedbucket.client.table_choice import select_table
from fedbucket.deployment.runtime.function_space import require_room_for_data, require_room_for_model
from fedbucket.deployment.runtime.sites import open_site
from fedbucket.files import private_scratch
from fedbucket.learners.built_in import task_file
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ClusterError, LimitExceeded, NotFound, TaskError
from fedbucket.protocol.settings import ClientSettings, FederationSettings, Table
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights.file import open_weights
from fedbucket.scratch import require_space, scratch_root, temporary_folder
from fedbucket.table_models.sums.scale import find_block_obstacle, judge_size
from fedbucket.tables.blocks.plan import RowPlan
from fedbucket.tables.blocks.size import count_rows, is_large
from fedbucket.tables.formats.image_folders import find_manifest
from fedbucket.tables.formats.reading import describe_missing, read_column_names
from fedbucket.tables.formats.sources import require_header, require_made_up_rows


def check_header(
    client: ClientSettings, folder: Path, cache: Path | None, settings: FederationSettings, is_function: bool = False
) -> None:
    """Raise TaskError unless the study's table exists, has the agreed columns, and is within the limits of size.

    Args:
        cache: the folder that keeps a downloaded table for the study's rounds; None deletes the copy after the check.
        is_function: whether the client runs in a cloud function.
    """
    if settings.is_external:  # the site's script reads the data, wherever it runs
        return
    if settings.table is None and not is_function:
        return
    site = preview_study_reading(select_table(client, settings), settings)
    try:
        if is_function:
            require_room_for_data(site, folder, settings.table)
        if settings.table is None:  # the task reads its own data, without an agreed schema
            return
        with private_scratch(choose_download_scratch(site)) as scratch:
            _check_table(site, folder, cache or scratch, settings, settings.table, is_function)
    except (LimitExceeded, ClusterError) as error:
        raise TaskError(f"{site.id} is not ready for {settings.name}, and was not charged: {error}") from error
    except (NotFound, TaskError) as error:
        raise TaskError(
            f"{site.id} is not ready for {settings.name}, because it cannot use its table {site.data}: {error}. It was "
            "not charged. Restore the table, or leave the study with `fedbucket withdraw`"
        ) from error


def build_model(access: SiteAccess, settings: FederationSettings, task: str, parent: Store) -> None:
    """Raise TaskError unless this machine can build the study's model, or load its encoder. No data are read."""
    try:
        task_path = None if settings.uses_sums else task_file(access.folder, task)
        open_site(settings, access, task_path).load_pretrained()
        if access.is_function and not settings.uses_sums:
            proposed = open_weights(parent, str(keys.InitialModel(settings.name)))
            require_room_for_model(access.folder, settings, proposed.layout)
    except (TaskError, LimitExceeded) as error:
        action = "load the encoder" if settings.uses_sums else "build the model"
        raise TaskError(
            f"{access.client.id} is not ready for {settings.name}, because it cannot {action}: {error}. Nobody was "
            "charged. Fix that, or leave the study with `fedbucket withdraw`"
        ) from error


def _check_table(
    client: ClientSettings, folder: Path, cache: Path, settings: FederationSettings, table: Table, is_function: bool
) -> None:
    """Locate the table, and raise if it lacks a column that the study reads or exceeds the size limits."""
    if table.encoder is not None and table.encoder.reads == "image":
        digests_in_memory = DigestCache(state=None, federation=settings.name)
        source = locate_images(folder, client, cache, digests_in_memory, after_download=lambda *_: None)
        images = Path(source)
        if images.is_dir() and find_manifest(images) is None and not table.made_up:
            return  # there is no header, and each file is a row
    else:
        source = client_source(folder, client, cache)
    if table.made_up:
        require_made_up_rows(source)
    has_custom_task = settings.study is not None and settings.study.task_sha256 is not None
    if has_custom_task and not os.path.exists(source):  # noqa: PTH110 - Path.exists raises if the text is too long
        return  # for a custom task, `data` need not be a path
    if table.version == 1:  # version 1 of the [table] settings uses the older reader
        names = read_column_names(Path(source))
        missing = [name for name in table.read_columns if name not in names]
        if missing:
            raise TaskError(describe_missing(missing, names))
        return
    require_header(source, table.read_columns, only_real=not table.made_up)
    if settings.uses_sums:
        _check_size(source, client, folder, settings, table, is_function)


def _check_size(
    source: str, client: ClientSettings, folder: Path, settings: FederationSettings, table: Table, is_function: bool
) -> None:
    """Raise if the table exceeds the size limits, or if the resources to process it are missing.

    A large table is processed in blocks of rows on disk, which needs enough scratch space.
    """
    judge_size(source, settings, client, is_function)  # raises LimitExceeded for too many rows
    can_use_blocks = find_block_obstacle(settings, client, is_function) is None
    if can_use_blocks and is_large(source, len(table.read_columns)):
        choose_engine(client, folder)  # raises if client.toml asks for Dask, and Dask is not installed
        root = scratch_root(client.scratch)
        with temporary_folder(root):  # fails unless the scratch disk is writable
            needed_bytes = RowPlan(table).disk_per_row * count_rows(source)
            require_space(root, needed_bytes)
