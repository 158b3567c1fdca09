"""The README's examples run as they are printed, with fewer rounds."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.checkout import ROOT
from tests.support.patience import WAIT_TIMEOUT
from tests.support.servers.emulating import EmulateProcess
from tests.support.ui.tutorial import list_missing

README = (ROOT / "README.md").read_text(encoding="utf-8")
# A further block makes this line fail, until it has a test.
REHEARSAL, LOOP = re.findall(r"^```py(?:thon)?\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
(EMULATION,) = re.findall(r"^```console\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
(_MAKE,) = re.findall(r"^```sh\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
# The steps around the README's loop, for which it refers to the tutorial.
CREATION = 'fedbucket.new_from_model("digits", model, {"north": 500, "south": 500, "west": 500}, loss=loss, epsilon=4)'
SITE_START = 'import sys\nsite = sys.argv[1]\nrows = {"north": north, "south": south, "west": west}[site]\n'
SITE_END = "    print(client.evaluate(model, test, loss))\n"
SITES = ". runs/digits/environment.sh; for site in north south west; do python train.py $site & done; wait"

pytestmark = pytest.mark.lengthy


def run_shell(commands, folder):
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    command = ["bash", "-ec", f"exec 2>&1; {commands}"]
    process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
    assert process.returncode == 0, process.stdout
    return process.stdout


def without_figures(text):
    return re.sub(r"[\d.\s]+", " ", text).strip()


def test_the_model_is_rehearsed_and_then_trained_by_three_sites(tmp_path):
    assert len(REHEARSAL.splitlines()) <= 15
    shortened = (REHEARSAL + CREATION).replace("epsilon=4", "epsilon=4, rounds=16, self_tuning=True")
    (tmp_path / "rehearse.py").write_text(shortened, encoding="utf-8")
    output = run_shell("python rehearse.py", tmp_path)
    shown = README.partition(REHEARSAL)[2].split("```")[2].removeprefix("text").replace("…", "")
    for part in shown.splitlines():
        assert without_figures(part) in without_figures(output)

    data_and_model, _, _ = REHEARSAL.partition("run = ")
    loop = LOOP.replace('"client.toml"', 'f"runs/digits/clients/{site}.toml"')
    (tmp_path / "train.py").write_text(data_and_model + SITE_START + loop + SITE_END, encoding="utf-8")
    command = [sys.executable, "-m", "fedbucket", "emulate", "digits/federation.toml"]
    with EmulateProcess(command, tmp_path, dict(os.environ)) as emulator:
        emulator.wait_until(lambda printed: "model 0 written" in printed)
        assert run_shell(SITES, tmp_path).count("{'accuracy': 0.") == 3


def test_the_installation_line_has_the_library_of_the_examples_data():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    named = re.search(r"pip install '\.\[(.*)\]'", EMULATION)[1].split(",")
    assert any(requirement.startswith("scikit-learn") for name in named for requirement in extras[name])


def test_uploads_trigger_the_functions(tmp_path):
    _install, new, emulate, *shown = EMULATION.replace("$ ", "").replace("/20", "/2").splitlines()
    shown = [re.sub(r"[\d.]+ %", "…", line) for line in shown]  # two rounds give another result
    output = run_shell(f"{new} --rounds 2; {emulate}", tmp_path)
    assert list_missing(shown, output) == []
    assert "local.toml" not in output
