"""Copies of the checkout, for tests that build it or run commands in it."""

import shutil
from pathlib import Path

ROOT = Path(__file__).parents[2]
_IGNORED_ANYWHERE = shutil.ignore_patterns(
    ".git", ".venv", ".*cache", ".hypothesis", ".terraform", "__pycache__", "*.egg-info"
)
_IGNORED_AT_ROOT = {"build", "dist", "runs"}  # fedbucket/reports/runs is source


def copy_checkout(target: Path) -> Path:
    """Copy the working tree to `target` without environments, caches or outputs. Symbolic links stay links."""

    def ignore(folder, names):
        ignored = _IGNORED_ANYWHERE(folder, names)
        if Path(folder) == ROOT:
            ignored |= _IGNORED_AT_ROOT
        return ignored

    return shutil.copytree(ROOT, target, symlinks=True, ignore=ignore)
