"""A folder of images as a table: one row per file, with its path and the name of its top folder as the class."""

import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.file_names import is_system_file
from fedbucket.tables.formats.progress import Advance
from fedbucket.tables.formats.raw import BLOCK_ROWS, RawColumn, RawTable

# The names of the table's two columns.
IMAGE = "image"
CLASS = "class"
# Some of these formats cannot be decoded. Such files still count as rows, so that `check` reports them.
_SUFFIXES = (".jpg", ".jpeg", ".jfif", ".png", ".bmp", ".webp", ".tif", ".tiff", ".gif", ".heic", ".avif", ".dcm")
MANIFESTS = ("manifest.csv", "manifest.parquet")


def is_image_name(name: str) -> bool:
    """Return whether a file name has an image's suffix."""
    return name.lower().endswith(_SUFFIXES)


def find_images(folder: Path) -> Iterator[str]:
    """Yield the relative path of each image below a folder. Hidden files and folders are left out.

    Raises:
        TaskError: a folder cannot be read.
    """
    return _walk_images(folder, _refuse_unreadable)


def _refuse_unreadable(error: OSError) -> None:
    raise TaskError(
        f"{error.filename}: cannot read this folder ({error.strerror}): make it readable, or move it out of the data"
    ) from error


def _walk_images(folder: Path, on_error: Callable[[OSError], None]) -> Iterator[str]:
    for parent, folders, files in os.walk(folder, onerror=on_error, followlinks=True):
        here = Path(parent)
        ancestors = {path.resolve() for path in (here, *here.parents)}  # a link to one of these would be a cycle
        visible_folders = [name for name in folders if not name.startswith(".") and not is_system_file(name)]
        # os.walk descends only into the folders that remain in its list.
        folders[:] = [name for name in visible_folders if (here / name).resolve() not in ancestors]
        for name in files:
            if not name.startswith(".") and is_image_name(name):
                yield (here / name).relative_to(folder).as_posix()


def has_images(folder: Path) -> bool:
    """Return whether a folder's tree has an image; raises TaskError if only an unreadable folder could hold one."""
    errors: list[OSError] = []
    if any(_walk_images(folder, errors.append)):
        return True
    if errors:
        _refuse_unreadable(errors[0])
    return False


def find_manifest(folder: Path) -> Path | None:
    """Return the table that lists the images of a folder, if it has one."""
    for name in MANIFESTS:
        if (folder / name).is_file():
            return folder / name
    return None


def open_image_folder(folder: Path) -> RawTable:
    """Return the table of a folder's images, sorted by path. An image outside the class folders has no class."""

    def read(positions: Sequence[int], advance: Advance) -> Iterator[list[RawColumn]]:
        """Yield blocks of the columns at `positions`. The progress callback `advance` is not used."""
        paths = sorted(find_images(folder))
        classes = []
        for path in paths:
            class_folder, slash, _ = path.partition("/")
            classes.append(class_folder if slash else "")
        columns = (paths, classes)
        for start in range(0, len(paths), BLOCK_ROWS):
            rows = slice(start, start + BLOCK_ROWS)
            yield [RawColumn(columns[position][rows]) for position in positions]

    return RawTable([IMAGE, CLASS], read)
