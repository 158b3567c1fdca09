"""Check that a cloud function has room for its copy of a site's data, without downloading them, and for a model.

The parent sees whether a check passes. The limit of the data therefore depends only on the deployment, and on no study.
That of a model depends on no data.
"""

import os
from pathlib import Path

from fedbucket.client.data import list_objects, with_any_names
from fedbucket.client.memory import memory_bytes
from fedbucket.client.round_memory import forecast_site_memory
from fedbucket.deployment.runtime.azure_layout import LIBRARY_FOLDER, MAX_UNPACKED_BYTES
from fedbucket.protocol.errors import LimitExceeded
from fedbucket.protocol.settings import ClientSettings, FederationSettings, Table
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.protocol.weights.layout import Layout
from fedbucket.tables.formats.image_folders import MANIFESTS, is_image_name
from fedbucket.wording import size

_REMEDY = "Train in a container job (`fedbucket join --job IMAGE`), or on a machine of your own"


def require_room_for_data(client: ClientSettings, folder: Path, table: Table | None) -> None:
    """Raise LimitExceeded if the client's data do not fit into the function whose code is in `folder`."""
    data_bytes = _measure_download(client, table)
    if not data_bytes:
        return
    if _is_azure(folder):
        code_bytes = _measure_files(folder)
        room = MAX_UNPACKED_BYTES - code_bytes
        limit = f"code and libraries take {size(code_bytes)} of its {size(MAX_UNPACKED_BYTES)}"
    else:
        room = memory_bytes()
        limit = f"its files count against its memory of {size(room)} (`memory_gib`)"
    if data_bytes > room:
        raise LimitExceeded(
            f"{client.data} has {size(data_bytes)}, which do not fit into the function: {limit}. {_REMEDY}"
        )


def require_room_for_model(folder: Path, settings: FederationSettings, model: Layout) -> None:
    """Raise LimitExceeded if a round cannot fit beside the downloads of a model that has just been built."""
    # In Azure, a download goes to the disk, and has already failed if that is full.
    caches = [] if _is_azure(folder) else _list_model_caches()
    downloaded = sum(map(_measure_files, caches))
    needed = forecast_site_memory(settings, model) + downloaded
    if needed > memory_bytes():
        raise LimitExceeded(
            f"a round needs about {size(needed)} of memory, including {size(downloaded)} of downloads, and the "
            f"function has {size(memory_bytes())}. {_REMEDY}"
        )


def _list_model_caches() -> list[Path]:
    """Return the folders into which Hugging Face's libraries and PyTorch download weights."""
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    hub = os.environ.get("HF_HOME") or user_cache / "huggingface"
    return [Path(hub), Path(os.environ.get("TORCH_HOME") or user_cache / "torch")]


def _is_azure(folder: Path) -> bool:
    return (folder / "host.json").exists() or (folder / LIBRARY_FOLDER).exists()


def _measure_files(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.rglob("*") if path.is_file())


def _measure_download(client: ClientSettings, table: Table | None) -> int:
    """Return the bytes that the function would copy. An encoder reads a collection of images from the bucket."""
    location = in_bucket(client.data)
    if location is None:
        return 0
    bucket, name = location
    objects = list_objects(with_any_names(open_store(bucket, client.identity)), name)
    reads_images = table is not None and table.encoder is not None and table.encoder.reads == "image"
    if reads_images and any(is_image_name(path) or path in MANIFESTS for path in objects):
        return sum(info.size for path, info in objects.items() if path in MANIFESTS)
    return sum(info.size for info in objects.values())
