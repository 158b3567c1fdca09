"""Determine how much memory this process can use."""

import os
from pathlib import Path

from fedbucket.protocol import system

_LIMIT_FILES = ("memory.max", "memory/memory.limit_in_bytes")  # the memory limit in cgroup v2 and in cgroup v1


def memory_bytes(groups: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the bytes of this machine's memory, or its container's limit if that is less.

    Args:
        groups: where Linux shows the container's control group.
    """
    available = system.physical_memory()
    for name in _LIMIT_FILES:
        limit_file = groups / name
        if not os.access(limit_file, os.R_OK):
            continue
        limit = limit_file.read_text("ascii").strip()
        if limit.isdecimal():  # "max" means no limit
            available = min(available, int(limit))
    return available
