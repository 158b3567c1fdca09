"""The same noise on every run of a test, also in its child processes."""

import atexit
import itertools
import os
import shutil
import sys
import tempfile
import zlib
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.seeded import sitecustomize

NOISE_SEED = os.environ.get("FEDBUCKET_NOISE_SEED", "0")

# With this folder on PYTHONPATH, every child process imports its sitecustomize.py at start-up.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parent)]))
# Processes count their draws in shared files in this folder, so that no two of them draw the same bytes.
_COUNTERS = tempfile.mkdtemp(prefix="fedbucket-draws-")
atexit.register(shutil.rmtree, _COUNTERS, ignore_errors=True)
_uses = itertools.count()  # numbers the calls of `seed_noise`, so that each call counts its draws in new files


@contextmanager
def seed_noise(name):
    """Within the context, seed `os.urandom` from `name`. Also seed torch, if it has been imported."""
    seed = zlib.crc32(ascii((NOISE_SEED, name)).encode())
    torch = sys.modules.get("torch")
    if torch:
        torch.default_generator.manual_seed(seed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(sitecustomize.STREAM, str(seed))
        patch.setenv(sitecustomize.COUNTERS, f"{_COUNTERS}/{next(_uses)}-")
        yield
