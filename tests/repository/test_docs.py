"""The documents hold what they say: their commands run, their links lead somewhere, and what they say of keys, fields,
codes, settings and bytes is what the code says.

Blocks marked `sh` are run, line by line, in a copy of the project; blocks marked `text` are not.
"""

import ast
import json
import logging
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any, Literal, get_args, get_origin
from urllib.parse import unquote

import click
import numpy as np
import pytest
from pydantic_core import PydanticUndefined

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent, aggregate, record, start
from fedbucket.client import attempts, consent
from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger import chain
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.learners.sums.plans import warn_of_superseded
from fedbucket.protocol import keys, records
from fedbucket.protocol.documents import Document, sha256
from fedbucket.protocol.settings import ClientSettings, FederationSettings, ParentSettings
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.triggers import dispatch, logs
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.folder import LocalSettings
from fedbucket.ui.cli import main
from tests.support.checkout import copy_checkout
from tests.support.data.tables import table_settings
from tests.support.patience import PATIENCE
from tests.support.settings import CLIENTS, federation_settings

ROOT = Path(__file__).parents[2]
_PAGES = (path for under in (".", "docs/**", "infra/**", "examples/**") for path in ROOT.glob(f"{under}/*.md"))
DOCUMENTS = sorted(path for path in _PAGES if ".terraform" not in path.parts)
FORMAT = (ROOT / "docs" / "specification" / "format.md").read_text(encoding="utf-8")
SETTINGS = (ROOT / "docs" / "reference" / "settings.md").read_text(encoding="utf-8")

# These would run this test again, change the environment that it runs in, or fetch the project.
NOT_RUN = re.compile(r"make (test|dev|lint|installation|clean)|\.ci/run|git clone |cd fedbucket$|(\S*/)?pip install ")
# minutes in all; `make test-all` runs them
SLOW = ("make breast-cancer", "make loans", "make cnn", "python -m examples")
PROGRAMS = ("README.md", "csv-to-predictions.md")  # whose Python is run, too

RECORDS: Mapping[str, type[Document]] = {
    kind.__name__: kind
    for module in (records, attempts, consent, chain)
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, Document) and kind.__module__ == module.__name__
}


def named(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def blocks(text: str, *languages: str) -> list[tuple[str, str]]:
    """Return the fenced blocks in these languages, in order: (language, content)."""
    found = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [(language, content) for language, content in found if language in languages]


def prose(text: str) -> str:
    """Return the text without its fenced blocks."""
    return re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)


def headings(text: str) -> list[str]:
    return [heading.strip() for heading in re.findall(r"^#+ (.*)$", prose(text), re.MULTILINE)]


def section(text: str, title: str) -> str:
    """Return what stands under the one heading that is `title`, or begins so before a colon, up to the next heading."""
    parts = re.split(r"^#+ (.*)$", text, flags=re.MULTILINE)
    found = [body for head, body in zip(parts[1::2], parts[2::2], strict=True) if title in (head, head.split(":")[0])]
    assert len(found) == 1, f"{len(found)} sections are called {title!r}"
    return found[0]


def table(text: str) -> dict[str, list[str]]:
    """Return the rows of a section's table: what stands in code in the first column → the other columns."""
    rows = [re.split(r"(?<!\\)\|", line.strip("|\n")) for line in re.findall(r"^\|.*\|$", text, re.MULTILINE)]
    cells = [[cell.strip() for cell in row] for row in rows]
    return {row[0].strip("`"): row[1:] for row in cells if row[0].startswith("`")}


def listed(text: str) -> list[str]:
    """Return the names in code with which the items of a section's lists start."""
    starts = re.findall(r"^- (`[^`]+`(?:, `[^`]+`)*)", text, re.MULTILINE)
    return re.findall(r"`([^`]+)`", " ".join(starts))


# --- commands -------------------------------------------------------------------------------------------------------


def steps(path: Path) -> list[tuple[str, str]]:
    """Return what a document says to run, in order: shell commands one by one, Python blocks whole."""
    found: list[tuple[str, str]] = []
    for language, content in blocks(path.read_text(encoding="utf-8"), "sh", "python"):
        if language == "sh":
            found += [("sh", line) for line in content.splitlines() if line]
        elif path.name in PROGRAMS:
            found.append((language, content))
    return [step for step in found if not NOT_RUN.match(step[1])]


def is_slow(step: tuple[str, str]) -> bool:
    return step[0] == "sh" and any(part in step[1] for part in SLOW)


WITH_STEPS = [path for path in DOCUMENTS if steps(path)]


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """A copy of the project that uses the environment which runs this test, and installs nothing."""
    target = copy_checkout(tmp_path / "fedbucket")
    (target / ".venv").symlink_to(sys.prefix)
    return target


def failure(step: tuple[str, str], folder: Path) -> str | None:
    """Run a step in a folder, and return what it said if it failed."""
    language, content = step
    if language == "python":
        command = [".venv/bin/python", "-c", content]
    else:
        installed = "".join(f" --old-file=.venv/{stamp}" for stamp in ("python", "examples", "dev"))
        command = ["bash", "-ec", re.sub(r"^make\b", f"make{installed}", content)]
    ours = ("MAKE", "MFLAGS", "PYTEST")  # what this test was itself started by
    environment = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=PATIENCE)
    if done.returncode:
        return f"{content}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
    return None


@pytest.mark.lengthy
@pytest.mark.parametrize("path", WITH_STEPS, ids=named)
def test_the_commands_of_a_document_run_in_their_order(path: Path, copy: Path) -> None:
    shorten_examples(copy)
    for step in steps(path):
        assert is_slow(step) or failure(step, copy) is None


def shorten_examples(copy: Path) -> None:
    """Let the examples run two rounds, without baselines: whether a command runs does not hang on the rest."""
    for settings in copy.glob("examples/*/*.toml"):
        settings.write_text(re.sub(r"^rounds = \d+", "rounds = 2", settings.read_text(), flags=re.MULTILINE))
    prepare = copy / "examples" / "prepare.py"
    source = prepare.read_text(encoding="utf-8")
    local = 'test = "data/test.npz"'
    assert local in source
    prepare.write_text(source.replace(local, f"baselines = false\\n{local}"), encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["make demo", *(step[1] for path in WITH_STEPS for step in steps(path) if is_slow(step))]
)
def test_a_long_command_runs_in_full(command: str, copy: Path) -> None:
    assert failure(("sh", command), copy) is None


def test_the_commands_that_are_shown_with_their_output_exist() -> None:
    text = "\n".join(path.read_text(encoding="utf-8") for path in DOCUMENTS)
    lines = re.findall(r"^\$ fedbucket (\w.*)$", text, re.MULTILINE)
    assert lines
    for line in lines:
        command = main
        words = shlex.split(line, comments=True)
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, line
        options = set(re.findall(r"--[\w-]+", command.get_help(click.Context(command))))
        assert {word for word in words if word.startswith("--")} <= options, line


@pytest.mark.parametrize("path", DOCUMENTS, ids=named)
def test_no_page_installs_the_project_by_its_name(path: Path) -> None:
    assert not re.findall(r"pip install .*(?<!/)\bfedbucket\b.*", path.read_text(encoding="utf-8")), "it is not on PyPI"


def test_the_example_schema_is_valid_and_selects_the_current_methods() -> None:
    (_, schema), *_ = blocks((ROOT / "docs/how-to/tables.md").read_text(encoding="utf-8"), "toml")
    assert warn_of_superseded(table_settings(table=tomllib.loads(schema)["table"])) == []


# --- links -----------------------------------------------------------------------------------------------------------


def links(text: str) -> list[str]:
    return re.findall(r"\]\(([^)\s]+)\)", re.sub(r"`[^`\n]*`", "", prose(text)))


def anchor(heading: str) -> str:
    """Return the anchor of a heading, as code hosts make it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.parametrize("path", DOCUMENTS, ids=named)
def test_every_relative_link_leads_somewhere(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    for link in links(text):
        if re.match(r"[a-z]+:", link):
            continue
        target, _, fragment = unquote(link).partition("#")
        found = (path.parent / target).resolve() if target else path
        assert found.is_relative_to(ROOT), f"{link}: outside the project"
        assert found.exists(), f"{link}: no such file"
        if fragment:
            assert fragment in map(anchor, headings(found.read_text(encoding="utf-8"))), f"{link}: no such heading"


def test_every_page_is_in_the_navigation_or_linked_from_a_page_that_is() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:")[2]
    found = set()
    new = [ROOT / name for name in re.findall(r"[\w./-]+\.md", navigation)]
    while new:
        path = new.pop()
        found.add(path)
        targets = [(path.parent / link.partition("#")[0]).resolve() for link in links(path.read_text(encoding="utf-8"))]
        new += [target for target in targets if target.suffix == ".md" and target.is_file() and target not in found]
    assert set(DOCUMENTS) - found == set()


@pytest.mark.parametrize("path", [path for path in DOCUMENTS if path.name != "CHANGELOG.md"], ids=named)
def test_every_test_that_a_page_cites_exists(path: Path) -> None:
    for file, function in re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", path.read_text(encoding="utf-8")):
        assert (ROOT / file).is_file(), file
        assert f"def {function}(" in (ROOT / file).read_text(encoding="utf-8") or not function, f"{file}::{function}"


# --- docs/specification/format.md -------------------------------------------------------------------------------------


def all_keys() -> Iterator[str]:
    """One key of every kind, with the values that the documents use."""
    values = {"federation": "readmission", "client": "hospital-a", "round": 7, "dataset": "admissions-2024"}
    values |= {"consortium": "cardio", "study": "readmission", "name": "readmission", "table": "births"}
    kinds = get_args(keys.Key)
    for kind in kinds:
        if kinds.index(kind) > kinds.index(keys.LedgerEntry):
            of_study = {"federation": "cardio.readmission"}
        else:
            of_study = {}
        number = {"number": 3 if kind in (keys.Attempt, keys.Checkpoint) else 12}
        names = [field.name for field in fields(kind) if field.name != "withdrawn"]
        arguments = {name: (values | of_study | number | {"settings_sha256": "5e" * 32})[name] for name in names}
        yield str(kind(**arguments))
        if "withdrawn" in {field.name for field in fields(kind)}:
            yield str(kind(**arguments, withdrawn=True))


def test_the_format_names_every_key_and_no_other() -> None:
    found = set(listed(section(FORMAT, "Keys")))
    assert found == set(all_keys())
    assert all(keys.parse(key) is not None for key in found)


@pytest.mark.parametrize("name", RECORDS)
def test_the_format_names_every_field_of_a_record_and_no_other(name: str) -> None:
    text = section(FORMAT, name)
    stored = {field for field, info in RECORDS[name].model_fields.items() if not info.exclude}
    assert set(listed(text)) == stored
    for field in RECORDS[name].model_fields.values():
        for word in words_of(field.annotation):
            assert f"`{word}`" in text, f"{name}: {word}"


def words_of(annotation: Any) -> list[str]:
    """Return the words that a field of a closed list of words may hold."""
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [word for part in get_args(annotation) for word in words_of(part)]


@pytest.mark.parametrize("name", ["Settings", *RECORDS])
def test_the_examples_in_the_format_are_sound_to_the_byte(name: str) -> None:
    kind = RECORDS.get(name, FederationSettings)
    for _, content in blocks(section(FORMAT, name), "json"):
        assert kind.from_bytes(content.encode(), "docs/specification/format.md").to_bytes() == content.encode()


def test_the_examples_in_the_format_are_of_one_run() -> None:
    settings, ticket, finished, receipt, cohort, summary, pruned = (
        blocks(section(FORMAT, name), "json")[0][1].encode()
        for name in ("Settings", "Ticket", "Finished", "Receipt", "Cohort", "Summary", "Pruned")
    )
    digests = {json.loads(content)["settings_sha256"] for content in (ticket, finished)}
    assert digests == {sha256(settings)}
    assert json.loads(receipt)["update"] in json.loads(cohort)["members"]
    assert json.loads(summary)["rejected"] == json.loads(cohort)["rejected"]
    removed = {each["key"]: (each["size"], each["sha256"]) for each in json.loads(pruned)["removed"]}
    members = {each["key"]: (each["size"], each["sha256"]) for each in json.loads(cohort)["members"]}
    assert members.items() <= removed.items()


def test_the_format_gives_every_rejection_code_and_no_other() -> None:
    assert sorted(listed(section(FORMAT, "Admission"))) == sorted(records.RejectionCode)


def test_the_format_names_every_dtype() -> None:
    text = section(FORMAT, "Weight files")
    assert all(f"`{dtype}`" in text for dtype in layout.NUMPY_DTYPES)


def test_the_format_names_all_that_an_update_says_of_its_privacy() -> None:
    text = section(FORMAT, "Weight files")
    noise = {"epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
    for privacy in (
        {"mechanism": "ornstein-uhlenbeck", "unit": "client"} | noise,
        {"mechanism": "dp-sgd", "sampling_probability": 0.1} | noise,
    ):
        plan = mechanism_of(federation_settings(privacy=privacy), CLIENTS[0])
        assert plan is not None
        _, statement = plan.release({"weight": np.ones(3)}, lambda count: np.zeros(count))
        assert all(f"`{name}`" in text for name in statement), statement


def test_the_program_in_the_format_makes_the_same_bytes(tmp_path: Path) -> None:
    settings = federation_settings(rounds=2)
    bucket = _averaged(tmp_path, settings)
    (program,) = (content for _, content in blocks(FORMAT, "python") if "def next_model" in content)
    (tmp_path / "check.py").write_text(program, encoding="utf-8")
    command = [sys.executable, str(tmp_path / "check.py"), str(bucket.root), settings.name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    assert done.stdout.splitlines() == ["000001.safetensors good", "000002.safetensors good"], done.stderr


def test_an_update_written_as_the_format_says_is_accepted(tmp_path: Path) -> None:
    settings = federation_settings(clients=["alder"], quorum=1)
    bucket = FileStore(tmp_path / "bucket")
    start(bucket, settings, _model(settings))
    (source,) = (content for _, content in blocks(FORMAT, "python") if "def write_update" in content)
    namespace: dict[str, Any] = {}
    exec(source, namespace)
    key = keys.Answer(settings.name, "alder", 0)
    model = bucket.root / str(keys.Model(settings.name, 0))
    out = tmp_path / "update.safetensors"
    namespace["write_update"](model, "alder", lambda weights: {name: w / 2 for name, w in weights.items()}, out)
    bucket.create(str(key), out.read_bytes())
    record(_parent(bucket), key)
    assert _receipt(bucket, settings, "alder").outcome == "accepted"


def _model(settings: FederationSettings) -> bytes:
    arrays = {
        "wide": np.linspace(-3, 3, 7),
        "weight": np.linspace(-1, 1, 6, dtype=np.float32).reshape(2, 3),
        "half": np.array([0.1, -65504.0], np.float16),
        "steps": np.array(12, np.int64),
        "mask": np.array([True, False, True]),
    }
    return layout.dump(arrays, {"federation": settings.name, "round": "0"})


def _bfloat16(data: bytes, name: str) -> bytes:
    """Return a weight file with one tensor more, in a dtype that NumPy lacks."""
    laid_out = layout.layout_of(data)
    shapes = {tensor.name: (tensor.dtype, tensor.shape) for tensor in laid_out.tensors.values()} | {
        name: ("BF16", (5,))
    }
    inside = data[laid_out.data_begin :]
    parts = {tensor.name: inside[tensor.begin : tensor.end] for tensor in laid_out.tensors.values()}
    parts[name] = layout.encode("BF16", np.linspace(1, 1.1, 5) * len(data)).tobytes()
    return layout.encode_header(shapes, laid_out.metadata) + b"".join(parts[each] for each in layout.file_order(shapes))


def _averaged(folder: Path, settings: FederationSettings) -> FileStore:
    """Return the parent bucket of two rounds: all floating dtypes, updates in other dtypes, the second one the last."""
    bucket = FileStore(folder / "bucket")
    start(bucket, settings, _bfloat16(_model(settings), "brain"))
    for round_ in range(settings.rounds):
        for number, client in enumerate(settings.roster):
            rng = np.random.default_rng([round_, number])
            weights = {
                "wide": rng.normal(size=7).astype(np.float32),
                "weight": rng.normal(size=(2, 3)),
                "half": rng.normal(size=2).astype(np.float16),
                "brain": rng.normal(size=5).astype(np.float32),
            }
            metadata = {"federation": settings.name, "round": str(round_), "client": client}
            key = keys.Answer(settings.name, client, round_)
            bucket.create(str(key), layout.dump(weights, metadata))
            record(_parent(bucket), key)
            assert _receipt(bucket, settings, client, round_).outcome == "accepted"
        aggregate(_parent(bucket), settings.name, round_, "an event")
    return bucket


def _parent(bucket: FileStore) -> Parent:
    return Parent(bucket, lambda _: bucket, time_limit=0)


def _receipt(bucket: FileStore, settings: FederationSettings, client: str, round_: int = 0) -> records.Receipt:
    key = str(keys.Receipt(settings.name, round_, client))
    return records.Receipt.from_bytes(bucket.read(key), key)


# --- the log format --------------------------------------------------------------------------------------------------


def test_the_docs_name_every_field_of_a_log_line_and_no_other(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(caplog.handler, "formatter", logs.JsonLines())  # the handler serves later tests, too
    withdrawal = ObjectCreated("parent", "readmission/updates/hospital-a/000007.withdrawn.json", "an event")
    dispatch.on_object(
        "gs",
        lambda: [withdrawal],
        lambda: parent_rounds.STEPS,
        lambda: dispatch.Side(None, "gs://parent", _log_error, print),
    )
    written = {name for line in caplog.text.splitlines() for name in json.loads(line)}
    pages = "\n".join(path.read_text(encoding="utf-8") for path in DOCUMENTS)
    tables = map(table, re.findall(r"(?:^\|.*\n)+", pages, re.MULTILINE))
    rows = max(tables, key=lambda rows: len(written & set(rows)))  # on whichever page it is
    assert {name for row in rows for name in re.findall(r"\w+", row)} == written
    names = [step.name for step in (*parent_rounds.STEPS.values(), *client_rounds.STEPS.values())]
    assert all(f"`{step}`" in rows["step"][0] for step in [*names, "sweep"])


def _log_error(_: ObjectCreated) -> None:
    try:
        raise ValueError("an example")
    except ValueError:
        dispatch.log.exception("an example")


# --- docs/reference/settings.md ---------------------------------------------------------------------------------------


def sections(kind: type[Document], heading: str, inside: str = "") -> Iterator[tuple[str, type[Document]]]:
    """Yield (heading, settings) of all tables in a settings file; those of a table in a table bear both names."""
    yield heading, kind
    for name, field in kind.model_fields.items():
        found = documents(field.annotation)
        repeated = get_origin(field.annotation) is tuple
        for part in found if inside != "tables." else ():  # a named table has the sections of the default one
            title = f"`[[{inside}{name}]]`" if repeated else f"`[{inside}{name}]`"
            if len(found) > 1:
                form, tag = next(iter(part.model_fields.items()))  # what tells one form of a table from the others
                title += f" with {form} = " + " or ".join(f'"{word}"' for word in get_args(tag.annotation))
            yield from sections(part, title, f"{inside}{name}.")


def documents(annotation: Any) -> list[type[Document]]:
    if isinstance(annotation, type) and issubclass(annotation, Document):
        return [annotation]
    return [kind for part in get_args(annotation) for kind in documents(part)]


ALL_SETTINGS = [
    *sections(FederationSettings, "`federation.toml`"),
    *sections(ClientSettings, "`client.toml`"),
    ("`parent.toml`", ParentSettings),  # its [[identity]] is the client's
    *sections(LocalSettings, "`local.toml`"),
]


def documented_settings(heading: str) -> dict[str, list[str]]:
    """Return name → [default, meaning] of a section, with the setting in its heading and those of other sections."""
    text = section(SETTINGS, heading)
    items = re.findall(r"^- `(\w+)`(?: \((required|`.*?`)\))?: (.*)$", text, re.MULTILINE)
    rows = {name: [shown or "none", meaning] for name, shown, meaning in items}
    form = re.search(r" with (\w+) = (.*)", heading)
    if form:
        rows.setdefault(form[1], ["required", form[2]])
    for names, target in re.findall(r"takes (`[^.]*`)\s+as in \[.*?\]\(#([\w-]+)\)", text):
        (source,) = (each for each in headings(SETTINGS) if anchor(each) == target)
        inherited = documented_settings(source)
        rows |= {name: inherited[name] for name in re.findall(r"`(\w+)`", names)}
    return rows


@pytest.mark.parametrize(("heading", "kind"), ALL_SETTINGS, ids=[heading for heading, _ in ALL_SETTINGS])
def test_the_settings_name_every_setting_with_its_default_and_no_other(heading: str, kind: type[Document]) -> None:
    found = {name: row[0].strip("`") for name, row in documented_settings(heading).items()}
    assert found == {
        name: default(field) for name, field in kind.model_fields.items() if not documents(field.annotation)
    }


@pytest.mark.parametrize(("heading", "kind"), ALL_SETTINGS, ids=[heading for heading, _ in ALL_SETTINGS])
def test_the_settings_name_every_word_that_a_setting_can_be(heading: str, kind: type[Document]) -> None:
    for name, row in documented_settings(heading).items():
        allowed = words(kind.model_fields[name].annotation)
        assert not [word for word in allowed if json.dumps(word) not in " ".join(row)], name


def words(annotation: Any) -> list[str]:
    if get_origin(annotation) is Literal:
        return [*get_args(annotation)]
    return [word for part in get_args(annotation) for word in words(part)]


def default(field: Any) -> str:
    if field.default is PydanticUndefined:
        return "required"
    if field.default is None:
        return "none"
    return json.dumps(field.default)


def test_the_documented_task_has_the_functions_that_a_task_may_have() -> None:
    (_, source), *_ = blocks((ROOT / "docs/how-to/pytorch-task.md").read_text(encoding="utf-8"), "python")
    functions = {node.name for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
    task = (ROOT / "fedbucket/learners/neural/task.py").read_text(encoding="utf-8")
    described = ast.get_docstring(ast.parse(task)) or ""
    assert functions == set(re.findall(r"def (\w+)\(", described))
