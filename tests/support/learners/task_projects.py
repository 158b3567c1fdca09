"""A task of several files, and its digest."""

from fedbucket.protocol.task_files import read_task_files

_TASK = """\
import json
import lib.layers
SIZE = 2
def initial_weights(): return lib.layers.build()
def train():
    from nets import SCALE
    return SCALE
"""
PROJECT = {
    "task.py": _TASK,
    "nets.py": "SCALE = 1\n",
    "lib/__init__.py": "",
    "lib/layers.py": "from . import sizes\ndef build(): return sizes.width()\n",
    "lib/sizes.py": "import task\ndef width(): return 3 * task.SIZE\n",
}


def write(folder, files=PROJECT, **changed):
    """Write `files` into the folder. Each keyword adds or replaces the module of that name."""
    changed_files = {f"{module}.py": text for module, text in changed.items()}
    for name, text in (files | changed_files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def digest(path):
    return read_task_files(path).sha256
