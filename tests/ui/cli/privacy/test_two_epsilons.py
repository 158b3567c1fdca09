"""If clients share their noise, every command that prints an ε also prints the one if secure aggregation fails."""

from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from fedbucket.client.ledger.ledger import Ledger, Spending
from fedbucket.client.masking.private_key import public_line
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol.privacy.promise import promise
from fedbucket.protocol.settings import FederationSettings, read_client, read_federation
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.ui.cli import main
from fedbucket.ui.cli.output.results import results_in_words
from tests.support.federations.masked import FIVE, key_of
from tests.support.reports.report_runs import masked

FEDERATION = """
name = "orchard"
rounds = 40
[round]
quorum = 4
deadline = "1h"
[train]
learning_rate = 0.1
[privacy]
mechanism = "ornstein-uhlenbeck"
unit = "example"
epsilon = 2.0
delta = 1e-5
clip_norm = 1.0
[secure_aggregation]
"""
CLIENT = """
id = "alder"
data = "rows.csv"
dataset = "rows"
state = "{state}"
[budget]
unit = "example"
adjacency = "add-or-remove"
epsilon = 4.0
delta = 1e-5
"""
UNIT = "unit: one example, add-or-remove; δ = 1e-05"


@pytest.fixture
def federation(tmp_path: Path) -> Path:
    entries = [
        f'[[client]]\nid = "{client}"\nexamples = 50\nkey = "{public_line(key_of(client))}"\n' for client in FIVE
    ]
    path = tmp_path / "federation.toml"
    path.write_text(FEDERATION + "".join(entries))
    return path


def said(*arguments: object) -> str:
    done = CliRunner().invoke(main, [str(argument) for argument in arguments])
    assert done.exit_code == 0, done.output
    return done.output


def promised(federation: Path) -> str:
    found = promise(read_federation(federation))
    assert found is not None
    assert found.startswith(f"ε = 2 ({UNIT}); if secure aggregation fails, ε = ")
    assert found.endswith(f" ({UNIT})")
    return found


def test_settings_start_and_status(federation: Path) -> None:
    expected = promised(federation)
    weights = federation.parent / "weights.safetensors"
    weights.write_bytes(layout.dump({"weight": np.zeros(3, np.float32)}, {}))
    bucket = (federation.parent / "bucket").as_uri()
    assert expected in said("settings", federation)
    started = " ".join(said("start", federation, "--parent", bucket, "--init", weights).split())
    assert "ε = 2 per example, δ = 1e-5; secure aggregation is on (ε = 3.8 if it fails)" in started  # 3.722, rounded up
    assert expected in said("status", bucket)


def charge(client: Path, settings: FederationSettings) -> None:
    own = read_client(client)
    mechanism = mechanism_of(settings, "alder")
    assert own.state is not None
    assert own.budget is not None
    assert mechanism is not None
    spending = Spending(settings.name, settings.sha256, 0, mechanism.privacy.mechanism, mechanism.events)
    Ledger(open_store(own.state), own.dataset).charge(own.budget, spending)


def test_the_ledger(federation: Path) -> None:
    client = federation.with_name("client.toml")
    (federation.parent / "state").mkdir(mode=0o700)
    client.write_text(CLIENT.format(state=(federation.parent / "state").as_uri()))
    said("privacy", "open", client)
    charge(client, read_federation(federation))
    lines = said("privacy", "ledger", client, "--federation", federation).splitlines()
    assert UNIT in lines[0]
    epsilons = [line for line in lines if "ε = " in line and UNIT not in line]
    assert [line.endswith("if secure aggregation fails") for line in epsilons] == [False, True] * 3
    assert lines[-2] == "  all 39   ε = 2.0000: within the budget"


def test_the_terminal_after_a_run(tmp_path: Path) -> None:
    told = results_in_words(RunFolder(tmp_path), masked()[0])
    assert "ε = 2 per example, δ = 1e-5 (ε = 4.2 if secure aggregation fails)" in told
