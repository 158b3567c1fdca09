"""File names that have a meaning to an operating system."""

import re
from pathlib import Path, PurePath

from fedbucket.protocol import system

_SYSTEM_NAMES = {
    *(".ds_store", "__macosx", "icon\r", ".appledouble", ".spotlight-v100", ".trashes", ".fseventsd"),  # macOS
    *("thumbs.db", "ehthumbs.db", "desktop.ini", "$recycle.bin", "system volume information"),  # Windows
    *("lost+found", ".directory", "@eadir"),  # Linux, KDE and Synology's file servers
}
_DEVICE = re.compile(r"(con|prn|aux|nul|com[1-9]|lpt[1-9]) *(\..*)?", re.IGNORECASE)
_INVALID_ON_WINDOWS = re.compile(r'[<>:"\\|?*\x00-\x1f]|[. ]$')


def is_system_file(path: str | PurePath) -> bool:
    """Return whether an operating system has left this file or one of its folders. `path` starts below the data."""
    text = path if isinstance(path, str) else path.as_posix()
    for name in text.lower().split("/"):
        # On a foreign file system, macOS keeps a file's attributes in ._NAME, and Windows in NAME:STREAM.
        holds_attributes = name.startswith("._") or name.endswith(("zone.identifier", "thumbs.db:encryptable"))
        if holds_attributes or name in _SYSTEM_NAMES:
            return True
    return False


def list_matching(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted matches of a glob pattern, without system files."""
    return sorted(path for path in folder.glob(pattern) if not is_system_file(path.relative_to(folder)))


def require_file_name(name: str) -> None:
    """Raise ValueError on Windows for a name that it forbids, changes, or takes for a device, such as `nul.csv`."""
    if system.WINDOWS and (_DEVICE.fullmatch(name) or _INVALID_ON_WINDOWS.search(name)):
        raise ValueError(f"Windows does not allow {name!r} as a file name: choose another name, or use WSL")
