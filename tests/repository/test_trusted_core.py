"""trusted-core.md accounts for every module that a site runs in a masked round."""

import re
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

import fedbucket
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists, open_store
from tests.support.federations.connected import poll, run_successfully
from tests.support.studies.member_folders import ROWS, TABLE, MemberFolders

PACKAGE = Path(fedbucket.__file__).parent
PAGE = "docs/specification/trusted-core.md"
OUTSIDE = "Outside the core"
COMMON = ("Every study", "Secure aggregation and approvals")
SECTIONS = {
    "Sums over a table": (*COMMON, "Reading a table", "Sums over a table"),
    "A script or a PyTorch task": (*COMMON, "Gradients of examples"),
    "A network on a table": (*COMMON, "Reading a table", "Gradients of examples"),
}


def read_section(title):
    page = (PACKAGE.parent / PAGE).read_text(encoding="utf-8")
    return page.split(f"\n## {title}\n")[1].split("\n## ")[0]


def list_modules(*titles):
    """Return the files that the tables of these sections name. A folder stands for all its modules."""
    modules = set()
    for title in titles:
        cells = [line.split("|")[2] for line in read_section(title).splitlines() if line.startswith("|")]
        for name in re.findall(r"`([\w/]+(?:\.py|/))`", " ".join(cells)):
            path = PACKAGE / name
            assert path.exists(), f"{PAGE} names {name}, which does not exist"
            modules |= set(path.rglob("*.py")) if path.is_dir() else {path}
    return modules


@contextmanager
def tracing(files):
    """Add the file of each function of fedbucket that is called, unless an import calls it."""
    package = str(PACKAGE)

    def record(frame, *_):
        file = frame.f_code.co_filename
        if file in files or not file.startswith(package):
            return
        while frame is not None and "importlib" not in frame.f_code.co_filename:
            frame = frame.f_back
        if frame is None:
            files.add(file)

    previous = sys.gettrace()
    previous_in_threads = threading.gettrace()
    sys.settrace(record)
    threading.settrace(record)
    try:
        yield
    finally:
        sys.settrace(previous)
        threading.settrace(previous_in_threads)


def check_rounds(grove, kind, answer, rounds):
    """Run the study "first" for some rounds, and compare the modules that alder runs with the page."""
    for entry in grove.entries:
        assert grove.approve(entry.id).exit_code == 0
    files = set()
    for step in range(2 * rounds + 1):  # a decision, and then an update and its shares per round
        with tracing(files):
            answer("alder")
        for entry in grove.entries[1:]:
            answer(entry.id)
        parent_rounds.sweep(parent_rounds.Parent(grove.bucket, open_store, time_limit=0), f"step{step}")
    assert exists(grove.bucket, str(keys.UnmaskAnswer("grove.first", "alder", rounds - 1)))
    assert str(PACKAGE / "client/masking/upload.py") in files

    unlisted = set(map(Path, files)) - list_modules(*SECTIONS[kind], OUTSIDE)
    names = ", ".join(f"`{path.relative_to(PACKAGE).as_posix()}`" for path in sorted(unlisted))
    if names:
        pytest.fail(
            f"A site runs these modules in a masked round, but {PAGE} does not list them: {names}.\n"
            f"If a fault in one could change what a site uploads or charges, or whether it answers, add it to the "
            f"column Modules of the claim that it supports, under one of these headings: {', '.join(SECTIONS[kind])}.\n"
            f"Otherwise add it to the table under {OUTSIDE!r}, beside the reason why it cannot."
        )


@pytest.fixture
def grove(tmp_path):
    return MemberFolders(tmp_path, ("alder", "birch", "cedar"), examples=ROWS)


@pytest.mark.lengthy
def test_a_table_study_runs_only_listed_modules(grove):
    settings = grove.start(rounds=1, secure_aggregation={"colluding": 1})
    check_rounds(grove, "Sums over a table", lambda name: relay.sweep(grove.member(name)), settings.total_rounds)


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_a_script_runs_only_listed_modules(grove):
    model = torch.nn.Sequential(fedbucket.Standardize(2), torch.nn.Linear(2, 2))
    rows = (torch.linspace(-1, 1, 16).reshape(8, 2), torch.arange(8) % 2)
    sizes = {entry.id: ROWS for entry in grove.entries}
    options = {"rounds": 16, "self_tuning": True, "private_score": True}
    draft = fedbucket.new_from_model(grove.root / "first", model, sizes, **options)
    run_successfully("start", draft, "--parent", grove.bucket.url, "--purpose", "A trial", "--yes")
    grove.sweep("birch")
    connections = {}

    def answer(name):
        if name not in connections:
            connections[name] = fedbucket.connect(grove.root / name / "function.toml", quiet=True)
        round_ = poll(connections[name])
        if round_:
            round_.train(model, rows, held_out=rows)

    check_rounds(grove, "A script or a PyTorch task", answer, rounds=13)  # up to the first scoring round


@pytest.mark.lengthy
def test_a_network_on_a_table_runs_only_listed_modules(grove):
    grove.start(rounds=1, table=TABLE | {"model": "mlp", "holdout": "divided"}, secure_aggregation={"colluding": 1})
    check_rounds(grove, "A network on a table", lambda name: relay.sweep(grove.member(name)), rounds=1)


def test_no_module_is_both_inside_and_outside():
    core = list_modules(*{title for titles in SECTIONS.values() for title in titles})
    assert core & list_modules(OUTSIDE) == set()


@pytest.mark.parametrize("kind", SECTIONS)
def test_the_stated_size_is_true(kind):
    modules = list_modules(*SECTIONS[kind])
    lines = sum(len(path.read_bytes().splitlines()) for path in modules)
    (row,) = [line for line in read_section("Size").splitlines() if line.startswith(f"| {kind} |")]
    stated = [int(cell.replace(",", "")) for cell in row.split("|")[-3:-1]]
    advice = f"In {PAGE}, under 'Size', give {kind!r} {round(len(modules), -1)} modules and {round(lines, -3):,} lines"
    assert stated == pytest.approx([len(modules), lines], rel=0.05), advice
