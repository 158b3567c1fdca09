"""A temporary copy of the package, which a test edits as a recipe in the developer's guide describes, and then runs."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
_IGNORED = shutil.ignore_patterns("*.pyc.*")  # temporary bytecode files, which another process may be writing


class Copy:
    """A copy of the package below `folder`, in its installed layout.

    Attributes:
        touched: the files that a recipe has changed or added, as their paths in the repository.
    """

    def __init__(self, folder: Path) -> None:
        self.touched: set[str] = set()
        self._folder = folder
        shutil.copytree(ROOT / "fedbucket", folder / "fedbucket", ignore=_IGNORED)

    def add(self, path: str, content: str) -> None:
        """Write a new file."""
        file = self._file(path)
        assert not file.exists(), path
        file.parent.mkdir(exist_ok=True)
        file.write_text(content, encoding="utf-8")

    def edit(self, path: str, *changes: tuple[str, str]) -> None:
        """Apply (old, new) replacements to a file. Each old text must occur exactly once."""
        file = self._file(path)
        text = file.read_text(encoding="utf-8")
        for old, new in changes:
            assert text.count(old) == 1, f"{path}: expected once: {old}"
            text = text.replace(old, new)
        file.write_text(text, encoding="utf-8")

    def run(self, program: str) -> str:
        """Run Python code that can import the copy and tests/support, and return its output."""
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(self._folder), str(ROOT)))}
        process = subprocess.run(
            [sys.executable, "-W", "error", "-c", program],
            cwd=self._folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert process.returncode == 0, process.stderr
        return process.stdout

    def _file(self, path: str) -> Path:
        """Record a repository path as touched, and return its file below the fedbucket folder of the copy."""
        self.touched.add(path)
        # Top-level folders of the repository, such as aggregator/, are installed inside the package.
        return self._folder / "fedbucket" / path.removeprefix("fedbucket/")
