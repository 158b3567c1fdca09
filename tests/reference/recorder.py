"""Run each scenario in a fork with repeatable randomness, time and order, and keep the files that it writes.

Only the standard library and `cryptography` are patched, so the recorder also works for commits in which the product's
modules have other names.
"""

import fcntl
import gc
import io
import itertools
import multiprocessing
import os
import shutil
import sys
import tempfile
import time
from concurrent.futures import Future, ProcessPoolExecutor, wait
from contextlib import redirect_stdout
from hashlib import sha256
from importlib import import_module
from pathlib import Path

from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tests.reference.inputs import NOW
from tests.reference.scenarios import SCENARIOS, TORCH_SCENARIOS
from tests.reference.transcript import Transcript, call_command
from tests.support.seeded import sitecustomize

# Signed records contain the bucket's URL, so all versions must run at the same path.
_SCRATCH = Path(tempfile.gettempdir()).resolve() / f"fedbucket-reference-{os.getuid()}"
_FORK = multiprocessing.get_context("fork")
_TIMEOUT_SECONDS = 600


class RepeatableSuite:
    """An insecure replacement for HPKE with messages of the same size. HPKE's ephemeral key cannot be seeded."""

    def __init__(self, *algorithms):
        self._header = sha256(repr(algorithms).encode()).digest()

    def encrypt(self, plaintext, public_key, info):
        return self._header + AESGCM(public_key.public_bytes_raw()).encrypt(self._header, plaintext, info)

    def decrypt(self, ciphertext, private_key, info):
        cipher = AESGCM(private_key.public_key().public_bytes_raw())
        return cipher.decrypt(self._header, ciphertext.removeprefix(self._header), info)


def freeze_time():
    """Stop the clock, and give that time to each file that a store publishes."""
    time.time = lambda: NOW
    os.fsync = lambda descriptor: None  # only for speed

    def with_fixed_time(publish):
        def publish_now(source, target, **options):
            os.utime(source, (NOW, NOW), dir_fd=options.get("src_dir_fd"))
            publish(source, target, **options)

        return publish_now

    os.link = with_fixed_time(os.link)
    os.replace = with_fixed_time(os.replace)


def serialize_workers():
    """Run one job at a time, in a forked worker that inherits the imports and patches."""
    os.sched_getaffinity = lambda process: {0}
    multiprocessing.get_context = lambda method=None: _FORK
    Future.__hash__ = lambda future: 0  # otherwise memory addresses decide the order in a set of finished jobs
    submit = ProcessPoolExecutor.submit

    def submit_and_wait(*arguments, **options):
        future = submit(*arguments, **options)
        wait([future])
        return future

    ProcessPoolExecutor.submit = submit_and_wait


def seed_randomness(name, folder):
    """Seed torch, key generation, and the replacement for `os.urandom` that `sitecustomize` has installed."""
    os.environ[sitecustomize.STREAM] = name
    os.environ[sitecustomize.COUNTERS] = f"{folder}/draws-"
    os.environ[sitecustomize.ANY_CALLER] = "1"  # a draw must not depend on the name of the calling module
    key_seeds = (f"{name}/{number}".encode() for number in itertools.count())
    keys = (sha256(key_seed).digest() for key_seed in key_seeds)
    X25519PrivateKey.generate = lambda: X25519PrivateKey.from_private_bytes(next(keys))
    if name in TORCH_SCENARIOS:
        import_module("torch").manual_seed(0)


def import_product(source):
    """Import the version in the folder `source` and its libraries once, so that the forked scenarios inherit them."""
    # An editable installation would supply the working tree's modules where the commit has none.
    sys.meta_path[:] = [finder for finder in sys.meta_path if not finder.__module__.startswith("__editable__")]
    for library in ("pandas", "scipy.stats", "scipy.signal"):
        import_module(library)
    with redirect_stdout(io.StringIO()):
        for command in ("new", "check", "run", "statistics", "predict", "export", "verify", "status"):
            call_command([command, "--help"])
    check_imports(source)


def check_imports(source):
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] != "fedbucket":
            continue
        file = vars(module).get("__file__")
        if file and not Path(file).is_relative_to(source / "fedbucket"):
            raise ImportError(f"expected {name} in {source}, found {file}")


def run_scenario(name, source, folder):
    os.chdir(folder / "work")
    os.environ["HOME"] = str(folder)
    os.environ["TMPDIR"] = str(folder)
    tempfile.tempdir = str(folder)
    seed_randomness(name, folder)
    SCENARIOS[name](Transcript(folder / "work/output"))
    check_imports(source)


def read_cpu_seconds():
    """Return the CPU time of this process and its finished children."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def record_scenario(name, source, recordings):
    """Record a scenario. If it fails, its files stay in the scratch folder, and it gets no recording."""
    folder = _SCRATCH / name
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "work/output").mkdir(parents=True)
    started = read_cpu_seconds()
    process = _FORK.Process(target=run_scenario, args=(name, source, folder), name=name)
    process.start()
    process.join(_TIMEOUT_SECONDS)
    process.kill()  # in case it has timed out
    if process.exitcode != 0:
        print(f"  {name} failed in {folder}", file=sys.stderr)
        return
    # A move between file systems can be interrupted. The final rename makes only a complete recording visible.
    with tempfile.TemporaryDirectory(dir=recordings) as staging:
        Path(shutil.move(folder / "work", staging)).rename(recordings / name)
    shutil.rmtree(folder)
    print(f"  {name:24}{read_cpu_seconds() - started:5.1f} CPU seconds", file=sys.stderr)


def main(source, recordings, names):
    hpke.Suite = RepeatableSuite
    freeze_time()
    serialize_workers()
    import_product(source)
    _SCRATCH.mkdir(mode=0o700, exist_ok=True)
    for name in names:
        if name in TORCH_SCENARIOS:
            torch = import_module("torch")
            torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much more of torch
        gc.freeze()  # for speed: the fork's garbage collector skips the objects that it inherits
        with (_SCRATCH / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # another recorder would use the same scratch folder
            record_scenario(name, source, recordings)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:])
