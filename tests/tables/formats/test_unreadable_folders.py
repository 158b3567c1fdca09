"""The rows in an unreadable subfolder are never left out silently."""

import errno
import os

import pytest

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.formats.image_folders import find_images
from fedbucket.tables.formats.sources import list_shards


@pytest.mark.parametrize(("file", "list_files"), [("a.png", find_images), ("a.csv", list_shards)])
def test_error_names_the_unreadable_subfolder(tmp_path, monkeypatch, file, list_files):
    for name in ("cats", "dogs"):
        (tmp_path / name).mkdir()
        (tmp_path / name / file).write_text("content")
    scandir = os.scandir

    def deny_dogs(path):  # file permissions would not stop root
        if str(path).endswith("dogs"):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", deny_dogs)
    with pytest.raises(TaskError, match="dogs: cannot read"):
        list(list_files(tmp_path))
