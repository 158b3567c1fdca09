"""Tables of loans, and a fixture that runs commands on them."""

import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from fedbucket.local.simulator import Simulator
from fedbucket.ui.cli import main

RunCli = Callable[..., str]
HEADER = "patient_id,months,purpose,since,comment,outcome"


@pytest.fixture
def run_cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunCli]:
    """A function that runs a command in an empty folder and returns its output."""
    monkeypatch.chdir(tmp_path)
    # Run the sites without a pool of worker processes, and keep the commands from adding a global log handler.
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.statistics.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)

    def run(*arguments: object, status: int = 0) -> str:
        result = CliRunner().invoke(main, [str(argument) for argument in arguments])
        assert result.exit_code == status, f"status {result.exit_code}\n{result.output}\n{result.exception!r}"
        return result.stdout if status == 0 else result.output

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield run
    torch.set_num_threads(threads)


def write(name: str, rows: int, seed: int = 0) -> Path:
    """Write a table of loans, in which long loans and loans for a house go bad more often."""
    draw = random.Random(seed)
    lines = [HEADER]
    since_by_person = {}
    for row in range(rows):
        months = draw.randint(2, 70)
        purpose = draw.choice(["car", "house", "school"])
        house_risk = 30 if purpose == "house" else 0
        bad = months + house_risk + draw.gauss(0, 15) > 50
        since = f"{draw.randint(1, 28):02}.{draw.randint(1, 12):02}.{draw.randint(2001, 2019)}"
        person = 100 + row // 2  # two rows per person
        since = since_by_person.setdefault(person, since)  # an attribute, which shows that the column is a person
        lines.append(f"{person},{months},{purpose},{since},remark {row} here,{'bad' if bad else 'good'}")
    path = Path(f"{name}.csv")
    path.write_text("\n".join(lines) + "\n")
    return path
