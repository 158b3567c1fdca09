"""Environments for what is compared with: one a peer, made once, under a cache folder."""

import subprocess
import sysconfig
import venv
from importlib.metadata import distributions
from pathlib import Path

OPACUS = ("opacus==1.6.0", "opt-einsum==3.4.0")
FLOWER = ("flwr==1.42.0",)
FLOWER_SIMULATION = ("flwr[simulation]==1.42.0",)
PFL = ("pfl==0.6.0",)
NVFLARE = ("nvflare==2.9.0",)


def opacus_python(cache: Path) -> Path:
    """Return the interpreter of an environment with Opacus and with this environment's torch, made if it is missing."""
    return _python(cache.resolve() / "opacus-1.6", OPACUS)


def flower_python(cache: Path) -> Path:
    """Return the interpreter of an environment with Flower and this one's NumPy."""
    return _python(cache.resolve() / "flower-1.42", FLOWER)


def flower_simulation_python(cache: Path) -> Path:
    """Return the interpreter of an environment with all of Flower's simulation, and this one's torch."""
    return _python(cache.resolve() / "flower-simulation-1.42", FLOWER_SIMULATION)


def pfl_python(cache: Path) -> Path:
    """Return the interpreter of an environment with pfl-research, and this one's torch."""
    return _python(cache.resolve() / "pfl-0.6", PFL)


def nvflare_python(cache: Path) -> Path:
    """Return the interpreter of an environment with NVFlare and this one's NumPy."""
    return _python(cache.resolve() / "nvflare-2.9", NVFLARE)


def _python(home: Path, packages: tuple[str, ...]) -> Path:
    # The peer borrows this environment's packages, so both sides run the same build of torch and NumPy. pip adds the
    # dependencies that are missing here, and runs again whenever the borrowed packages have changed.
    python = home / "bin" / "python"
    ready = home / "ready"
    borrowed = sysconfig.get_path("purelib")
    present = sorted(f"{each.name}=={each.version}" for each in distributions(path=[borrowed]))
    state = "\n".join([borrowed, *packages, *present])
    if ready.exists() and ready.read_text() == state:
        return python
    venv.create(home, with_pip=True, clear=True)
    site = next((home / "lib").glob("python*/site-packages"))
    # addsitedir reads the .pth files there too: an editable fedbucket is one.
    (site / "borrowed.pth").write_text(f"import site; site.addsitedir({borrowed!r})\n")
    shared = [each.partition("+")[0] for each in present if each.startswith(("numpy==", "torch=="))]
    options = ("--quiet", "--disable-pip-version-check", "--no-warn-conflicts")
    if subprocess.run([python, "-m", "pip", "install", *options, *packages, *shared], check=False).returncode:
        raise RuntimeError(f"could not install {', '.join(packages)} into {home}; see pip's message above")
    ready.write_text(state)
    return python
