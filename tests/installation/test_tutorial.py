"""Follow the first tutorial with the installed wheel: in full on emulated Google Cloud, and in part on Azure."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from fedbucket.local.emulators.azure_tools import find_azurite
from tests.support.checkout import ROOT
from tests.support.ui.tutorial import TutorialRunner

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def installed(install):
    environment = install("local,emulators")
    environment.python(
        "-m", "pip", "install", "--quiet", "--constraint", ROOT / "constraints.txt", "safetensors", "scikit-learn"
    )
    return environment


def install_azure_tools(installed, cache):
    """Install the Azure tools as the error of `emulate` instructs, but link the cached Azurite to save a download."""
    if find_azurite() is None:
        pytest.skip("Azurite is not installed: make azurite")
    # This study serves only to provoke that error.
    installed.fedbucket("new", "lacking", "--no-privacy", "--no-secure-aggregation")
    error = installed.fedbucket(
        "emulate", "lacking/federation.toml", "--cloud", "azure", fails=True, XDG_CACHE_HOME=cache
    )
    for command in re.findall(r".* -m pip install .*", error):
        subprocess.run(["bash", "-ec", command], check=True, capture_output=True)
    npm_command = re.search(r"npm install --prefix (?P<folder>\S+)", error)
    folder = Path(npm_command["folder"])
    folder.parent.mkdir(parents=True)
    folder.symlink_to(ROOT / ".cache/azurite")


@pytest.mark.parametrize("cloud", ["gcp", "azure"])
def test_the_tutorial_prints_what_it_shows(installed, cloud, tmp_path, tmp_path_factory):
    cache = str(tmp_path_factory.mktemp("cache"))
    if cloud == "azure":
        install_azure_tools(installed, cache)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    overrides = {"PATH": f"{installed.environment / 'bin'}{os.pathsep}{os.environ['PATH']}", "XDG_CACHE_HOME": cache}
    with TutorialRunner(tmp_path, inherited | overrides, cloud) as reader:
        reader.follow(is_short=cloud == "azure")
    accuracies = re.findall(r"test accuracy: (\d\.\d\d)", reader.output)
    assert len(accuracies) == 3  # each site prints the accuracy of the same final model
    assert len(set(accuracies)) == 1
    if cloud == "gcp":
        assert float(accuracies[0]) > 0.84
    assert {page.parent.name for page in tmp_path.glob("runs/*/report.html")} == {"digits", "demo", "plain"}
