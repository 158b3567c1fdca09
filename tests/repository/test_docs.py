"""The docs match the product: commands run, links resolve, and keys, fields, codes and settings agree with the code.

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
from pydantic import TypeAdapter
from pydantic_core import PydanticUndefined

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent, aggregate, record, start
from fedbucket.client import attempts, consent
from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger import chain
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys, records
from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import ClientSettings, FederationSettings, ParentSettings
from fedbucket.protocol.settings.current_methods import VERSIONS
from fedbucket.protocol.settings.retired import list_retired
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.triggers import dispatch, logs
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.folder import LocalSettings
from fedbucket.ui.cli import main
from tests.support.checkout import copy_checkout
from tests.support.data.tables import table_settings
from tests.support.patience import WAIT_TIMEOUT
from tests.support.settings import CLIENTS, federation_settings

ROOT = Path(__file__).parents[2]
_FOLDERS = (".", "docs/**", "infra/**", "examples/**", "benchmarks/*")
_PAGES = (path for under in _FOLDERS for path in ROOT.glob(f"{under}/*.md"))
DOCUMENTS = sorted(path for path in _PAGES if ".terraform" not in path.parts)
FORMAT = (ROOT / "docs" / "specification" / "format.md").read_text(encoding="utf-8")
SETTINGS = (ROOT / "docs" / "reference" / "settings.md").read_text(encoding="utf-8")

# These would run this test again, change the environment that it runs in, or fetch the project.
NOT_RUN = re.compile(
    r"make (test|dev|lint|installation|clean)"
    r"|\.ci/run"
    r"|git clone "
    r"|cd fedbucket$"
    r"|(\S*/)?pip install "  # also with a path, as in ".venv/bin/pip install ."
)
# These take minutes, so only `make test-all` runs them.
SLOW = ("make breast-cancer", "make loans", "make cnn", "python -m examples")
SLOW_PAGES = ("tables.md", "regression.md", "privacy-proofs.md")
PYTHON_PAGES = ("csv-to-predictions.md",)  # their Python blocks are run too; test_readme.py runs the README's

# The record classes that these modules define, by name. Classes that they only import are left out.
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
    fenced = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [(language, content) for language, content in fenced if language in languages]


def prose(text: str) -> str:
    """Return the text without its fenced blocks."""
    return re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)


def headings(text: str) -> list[str]:
    return [heading.strip() for heading in re.findall(r"^#+ (.*)$", prose(text), re.MULTILINE)]


def section(text: str, title: str) -> str:
    """Return the text up to the next heading, under the only heading that is `title` or starts with `title:`."""
    parts = re.split(r"^#+ (.*)$", text, flags=re.MULTILINE)  # the preamble, then headings and bodies in turn
    bodies = []
    for heading, body in zip(parts[1::2], parts[2::2], strict=True):
        if title in (heading, heading.split(":")[0]):
            bodies.append(body)
    assert len(bodies) == 1, f"{len(bodies)} sections are called {title!r}"
    return bodies[0]


def table(text: str) -> dict[str, list[str]]:
    """Return a Markdown table as a mapping from the code in its first column to the other cells."""
    lines = re.findall(r"^\|.*\|$", text, re.MULTILINE)
    unescaped_bar = r"(?<!\\)\|"
    rows = [re.split(unescaped_bar, line.strip("|\n")) for line in lines]
    cells = [[cell.strip() for cell in row] for row in rows]
    return {first.strip("`"): others for first, *others in cells if first.startswith("`")}


def listed(text: str) -> list[str]:
    """Return the names in backticks at the start of each list item."""
    starts = re.findall(r"^- (`[^`]+`(?:, `[^`]+`)*)", text, re.MULTILINE)
    return re.findall(r"`([^`]+)`", " ".join(starts))


# --- commands -------------------------------------------------------------------------------------------------------


def steps(path: Path) -> list[tuple[str, str]]:
    """Return a page's runnable steps as (language, code): single shell commands, and whole Python blocks."""
    all_steps: list[tuple[str, str]] = []
    for language, content in blocks(path.read_text(encoding="utf-8"), "sh", "python"):
        if language == "sh":
            all_steps += [("sh", line) for line in content.splitlines() if line]
        elif path.name in PYTHON_PAGES:
            all_steps.append((language, content))
    return [(language, code) for language, code in all_steps if not NOT_RUN.match(code)]


def is_slow(step: tuple[str, str]) -> bool:
    language, code = step
    return language == "sh" and any(part in code for part in SLOW)


WITH_STEPS = [path for path in DOCUMENTS if steps(path)]
ALL_STEPS = [step for path in WITH_STEPS for step in steps(path)]
SLOW_COMMANDS = [code for language, code in ALL_STEPS if is_slow((language, code))]


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """A copy of the project that uses the environment which runs this test, and installs nothing."""
    target = copy_checkout(tmp_path / "fedbucket")
    (target / ".venv").symlink_to(sys.prefix)
    return target


def run_step(step: tuple[str, str], folder: Path) -> str | None:
    """Run a step in a folder. Return its output if it fails, and None if it succeeds."""
    language, content = step
    if language == "python":
        command = [".venv/bin/python", "-c", content]
    else:
        # `--old-file` makes `make` treat the environment as up to date, so that it installs nothing.
        skip_installation = "".join(f" --old-file=.venv/{stamp}" for stamp in ("python", "examples", "dev"))
        command = ["bash", "-ec", re.sub(r"^make\b", f"make{skip_installation}", content)]
    inherited = ("MAKE", "MFLAGS", "PYTEST")  # variables of the make and pytest processes that run this test
    environment = {name: value for name, value in os.environ.items() if not name.startswith(inherited)}
    process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
    if process.returncode:
        return f"{content}\n{process.stdout[-2000:]}\n{process.stderr[-2000:]}"
    return None


def mark_page(path: Path):
    return pytest.param(path, marks=[pytest.mark.slow] if path.name in SLOW_PAGES else [])


@pytest.mark.lengthy
@pytest.mark.parametrize("path", [mark_page(path) for path in WITH_STEPS], ids=named)
def test_documented_commands_run(path: Path, copy: Path) -> None:
    shorten_examples(copy)
    for language, code in steps(path):
        if not is_slow((language, code)):
            shortened = code.replace("privacy audit", "privacy audit --trials 200")
            assert run_step((language, shortened), copy) is None


def shorten_examples(copy: Path) -> None:
    """Limit the examples to two rounds without baselines, which is enough to show that a command works."""
    for settings in copy.glob("examples/*/*.toml"):
        settings.write_text(re.sub(r"^rounds = \d+", "rounds = 2", settings.read_text(), flags=re.MULTILINE))
    # prepare.py writes an example's local.toml. Add a line to the text that it writes.
    prepare = copy / "examples" / "prepare.py"
    source = prepare.read_text(encoding="utf-8")
    test_setting = 'test = "data/test.npz"'
    assert test_setting in source
    prepare.write_text(source.replace(test_setting, f"baselines = false\\n{test_setting}"), encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["make demo", *SLOW_COMMANDS])
def test_a_long_command_runs_in_full(command: str, copy: Path) -> None:
    assert run_step(("sh", command), copy) is None


def test_commands_in_sample_output_exist() -> None:
    text = "\n".join(path.read_text(encoding="utf-8") for path in DOCUMENTS)
    lines = re.findall(r"^\$ fedbucket (\w.*)$", text, re.MULTILINE)
    assert lines
    for line in lines:
        command = main
        words = shlex.split(line, comments=True)
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, line
        parameters = command.get_params(click.Context(command))
        options = {flag for parameter in parameters for flag in (*parameter.opts, *parameter.secondary_opts)}
        options.update(re.findall(r"--[\w-]+", command.get_usage(click.Context(command))))
        assert {word for word in words if word.startswith("--")} <= options, line


@pytest.mark.parametrize("path", DOCUMENTS, ids=named)
def test_no_page_installs_the_project_by_its_name(path: Path) -> None:
    # After a slash, "fedbucket" is part of a path or URL, which is allowed.
    assert not re.findall(r"pip install .*(?<!/)\bfedbucket\b.*", path.read_text(encoding="utf-8")), "it is not on PyPI"


def test_example_schema_selects_current_methods() -> None:
    (_, schema), *_ = blocks((ROOT / "docs/how-to/tables.md").read_text(encoding="utf-8"), "toml")
    assert list_retired(table_settings(table=tomllib.loads(schema)["table"])) == []


# --- links -----------------------------------------------------------------------------------------------------------


def links(text: str) -> list[str]:
    """Return the targets of a page's Markdown links, outside code."""
    without_code = re.sub(r"`[^`\n]*`", "", prose(text))
    return re.findall(r"\]\(([^)\s]+)\)", without_code)


def anchor(heading: str) -> str:
    """Return the anchor of a heading, as code hosts make it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.lengthy
@pytest.mark.parametrize("path", DOCUMENTS, ids=named)
def test_relative_links_resolve(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    for link in links(text):
        if re.match(r"[a-z]+:", link):
            continue
        target, _, fragment = unquote(link).partition("#")
        linked_file = (path.parent / target).resolve() if target else path
        assert linked_file.is_relative_to(ROOT), f"{link}: outside the project"
        assert linked_file.exists(), f"{link}: no such file"
        if fragment:
            assert fragment in map(anchor, headings(linked_file.read_text(encoding="utf-8"))), (
                f"{link}: no such heading"
            )


def test_every_page_is_reachable_from_the_navigation() -> None:
    site_settings = (ROOT / "mkdocs.yml").read_text(encoding="utf-8")
    _, _, navigation = site_settings.partition("\nnav:")
    reachable = set()
    pending = [ROOT / name for name in re.findall(r"[\w./-]+\.md", navigation)]
    while pending:
        path = pending.pop()
        reachable.add(path)
        for link in links(path.read_text(encoding="utf-8")):
            linked_file, _, _anchor = link.partition("#")
            target = (path.parent / linked_file).resolve()
            is_page = target.suffix == ".md" and target.is_file()
            if is_page and target not in reachable:
                pending.append(target)
    assert set(DOCUMENTS) - reachable == set()


@pytest.mark.parametrize("path", [path for path in DOCUMENTS if path.name != "CHANGELOG.md"], ids=named)
def test_every_test_that_a_page_cites_exists(path: Path) -> None:
    # A citation looks like `tests/ui/test_a.py` or `tests/ui/test_a.py::test_b`.
    cited_file = r"(tests/[\w/]+\.py)"
    optional_function = r"(?:::(\w+))?"
    citations = re.findall(f"`{cited_file}{optional_function}`", path.read_text(encoding="utf-8"))
    for file, function in citations:
        assert (ROOT / file).is_file(), file
        if function:
            assert f"def {function}(" in (ROOT / file).read_text(encoding="utf-8"), f"{file}::{function}"


# --- docs/specification/format.md -------------------------------------------------------------------------------------


def all_keys() -> Iterator[str]:
    """One key of every kind, with the values that the documents use."""
    values = {"federation": "readmission", "client": "hospital-a", "round": 7, "dataset": "admissions-2024"}
    values |= {"consortium": "cardio", "study": "readmission", "name": "readmission", "table": "births"}
    values |= {"settings_sha256": "5e" * 32}
    kinds = get_args(keys.Key)
    for kind in kinds:
        examples = values | {"number": 3 if kind in (keys.Attempt, keys.Checkpoint) else 12}
        # The kinds that follow `LedgerEntry` in the union `keys.Key` are documented with a study of a consortium.
        is_consortium_key = kinds.index(kind) > kinds.index(keys.LedgerEntry)
        if is_consortium_key:
            examples["federation"] = "cardio.readmission"
        names = [field.name for field in fields(kind)]
        arguments = {name: examples[name] for name in names if name != "withdrawn"}
        yield str(kind(**arguments))
        if "withdrawn" in names:
            yield str(kind(**arguments, withdrawn=True))


def test_format_lists_exactly_the_keys() -> None:
    documented = set(listed(section(FORMAT, "Keys")))
    assert documented == set(all_keys())
    assert all(keys.parse(key) is not None for key in documented)


@pytest.mark.parametrize("name", RECORDS)
def test_format_lists_exactly_the_record_fields(name: str) -> None:
    text = section(FORMAT, name)
    stored = {field for field, info in RECORDS[name].model_fields.items() if not info.exclude}
    assert set(listed(text)) == stored
    for field in RECORDS[name].model_fields.values():
        for word in literal_values(field.annotation):
            assert f"`{word}`" in text, f"{name}: {word}"


def literal_values(annotation: Any) -> list[str]:
    """Return the values of every `Literal` in a type annotation."""
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [word for part in get_args(annotation) for word in literal_values(part)]


def test_format_example_is_canonical() -> None:
    ((_, content),) = blocks(FORMAT, "json")
    assert records.Ticket.from_bytes(content.encode(), "the example").to_bytes() == content.encode()


def test_format_lists_exactly_the_rejection_codes() -> None:
    assert sorted(listed(section(FORMAT, "Admission"))) == sorted(records.RejectionCode)


def test_the_format_names_every_dtype() -> None:
    text = section(FORMAT, "Weight files")
    assert all(f"`{dtype}`" in text for dtype in layout.NUMPY_DTYPES)


@pytest.mark.lengthy
def test_format_lists_the_privacy_metadata() -> None:
    text = section(FORMAT, "Weight files")
    noise = {"epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
    for privacy in (
        {"mechanism": "ornstein-uhlenbeck", "unit": "client"} | noise,
        {"mechanism": "dp-sgd", "sampling_probability": 0.1} | noise,
    ):
        mechanism = mechanism_of(federation_settings(privacy=privacy), CLIENTS[0])
        assert mechanism is not None
        _, statement = mechanism.release({"weight": np.ones(3)}, lambda count: np.zeros(count))
        assert all(f"`{name}`" in text for name in statement), statement


def test_format_program_reproduces_the_models(tmp_path: Path) -> None:
    settings = federation_settings(rounds=2)
    bucket = _run_rounds(tmp_path, settings)
    process = _recompute_models(bucket.root, settings.name)
    assert process.stdout.splitlines() == ["000001.safetensors good", "000002.safetensors good"], process.stderr


def test_format_program_fails_on_a_changed_model(tmp_path: Path) -> None:
    settings = federation_settings(rounds=1)
    bucket = _run_rounds(tmp_path, settings)
    model = bucket.root / str(keys.Model(settings.name, 1))
    changed = model.read_bytes()[:-1] + b"\0"
    model.unlink()
    model.write_bytes(changed)
    process = _recompute_models(bucket.root, settings.name)
    assert process.returncode == 1
    assert "000001.safetensors differs" in process.stderr


def test_format_program_fails_without_models(tmp_path: Path) -> None:
    assert _recompute_models(tmp_path, "misspelt").returncode == 1


def _recompute_models(bucket: Path, study: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(ROOT / "examples" / "recompute_models.py"), str(bucket), study]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT)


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

    def halve(weights: dict[str, Any]) -> dict[str, Any]:
        return {name: array / 2 for name, array in weights.items()}

    namespace["write_update"](model, "alder", halve, out)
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


def _add_bfloat16_tensor(data: bytes, name: str) -> bytes:
    """Return the weight file with an added tensor of dtype BF16, which NumPy lacks."""
    header = layout.layout_of(data)
    shapes = {tensor.name: (tensor.dtype, tensor.shape) for tensor in header.tensors.values()}
    shapes[name] = ("BF16", (5,))
    body = data[header.data_begin :]
    parts = {tensor.name: body[tensor.begin : tensor.end] for tensor in header.tensors.values()}
    parts[name] = layout.encode("BF16", np.linspace(1, 1.1, 5) * len(data)).tobytes()  # arbitrary values
    new_body = b"".join(parts[tensor_name] for tensor_name in layout.file_order(shapes))
    return layout.encode_header(shapes, header.metadata) + new_body


def _run_rounds(folder: Path, settings: FederationSettings) -> FileStore:
    """Return the parent bucket of a finished run whose model has every floating dtype, and updates in other dtypes."""
    bucket = FileStore(folder / "bucket")
    start(bucket, settings, _add_bfloat16_tensor(_model(settings), "bfloat"))
    for round_ in range(settings.rounds):
        for number, client in enumerate(settings.roster):
            rng = np.random.default_rng([round_, number])
            weights = {
                "wide": rng.normal(size=7).astype(np.float32),
                "weight": rng.normal(size=(2, 3)),
                "half": rng.normal(size=2).astype(np.float16),
                "bfloat": rng.normal(size=5).astype(np.float32),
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


def test_docs_list_exactly_the_log_fields(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(caplog.handler, "formatter", logs.JsonLines())  # patched, because later tests reuse the handler
    withdrawal = ObjectCreated("parent", "readmission/updates/hospital-a/000007.withdrawn.json", "an event")
    dispatch.on_object(
        "gs",
        read=lambda: [withdrawal],
        steps=lambda: parent_rounds.STEPS,
        side=lambda: dispatch.Side(client=None, bucket="gs://parent", handle=_log_error, sweep=lambda _: None),
    )
    log_records = [json.loads(line) for line in caplog.text.splitlines()]
    written = {name for log_record in log_records for name in log_record}
    pages = "\n".join(path.read_text(encoding="utf-8") for path in DOCUMENTS)
    tables = map(table, re.findall(r"(?:^\|.*\n)+", pages, re.MULTILINE))

    def count_written_fields(candidate: dict[str, list[str]]) -> int:
        return len(written & candidate.keys())

    # The table of log fields may be on any page. Take the table that lists the most written fields.
    field_table = max(tables, key=count_written_fields)
    documented = {name for first_cell in field_table for name in re.findall(r"\w+", first_cell)}
    assert documented == written
    names = [step.name for step in (*parent_rounds.STEPS.values(), *client_rounds.STEPS.values())]
    step_description = field_table["step"][0]
    assert all(f"`{step}`" in step_description for step in [*names, "sweep"])


def _log_error(_: ObjectCreated) -> None:
    """Log an exception, so that the log also has the fields that only errors get."""
    try:
        raise ValueError("an example")
    except ValueError:
        dispatch.log.exception("an example")


# --- docs/reference/settings.md ---------------------------------------------------------------------------------------


def sections(kind: type[Document], heading: str, prefix: str = "") -> Iterator[tuple[str, type[Document]]]:
    """Yield (heading, settings class) for each TOML table of a settings file. A nested table has a dotted name."""
    yield heading, kind
    if prefix == "tables.":
        return  # an entry of `[tables]` has the same subsections as the client's default data table
    for name, field in kind.model_fields.items():
        variants = documents(field.annotation)
        repeated = get_origin(field.annotation) is tuple
        for part in variants:
            title = f"`[[{prefix}{name}]]`" if repeated else f"`[{prefix}{name}]`"
            if len(variants) > 1:
                tag_name, tag = next(iter(part.model_fields.items()))  # the first field distinguishes the variants
                title += f" with {tag_name} = " + " or ".join(f'"{word}"' for word in get_args(tag.annotation))
            yield from sections(part, title, f"{prefix}{name}.")


def documents(annotation: Any) -> list[type[Document]]:
    """Return every settings class in a type annotation."""
    if isinstance(annotation, type) and issubclass(annotation, Document):
        return [annotation]
    return [kind for part in get_args(annotation) for kind in documents(part)]


ALL_SETTINGS = [
    *sections(FederationSettings, "`federation.toml`"),
    *sections(ClientSettings, "`client.toml`"),
    ("`parent.toml`", ParentSettings),  # without subsections: [[identity]] is documented under client.toml
    *sections(LocalSettings, "`local.toml`"),
]


NOT_IN_DRAFTS = (*VERSIONS, "train.auto_rates")  # format.md documents these
# Where a draft's default differs from that of the published JSON. tests/protocol/settings/test_drafts.py checks them.
DRAFT_DEFAULTS = {
    "`[train]`": {"learning_rate": "none", "moment_weights": "true"},
    "`[baseline_train]`": {"moment_weights": "true"},  # it is ignored there
    '`[strategy]` with name = "fedadam" or "fedyogi"': {"learning_rate": "0.015"},
    "`[table.glm]`": {"prior": '"cauchy"'},
    "`[table.survival]`": {"prior": '"cauchy"'},
}


def documented_settings(heading: str) -> dict[str, list[str]]:
    """Return [default, type, meaning] for each setting that a section documents.

    A setting is documented in a list item, in the heading ("… with name = value"), or by a link to another section
    ("takes `name` as in …").
    """
    text = section(SETTINGS, heading)
    # An item looks like "- `momentum` (number, `0.0`): SGD momentum".
    setting_name = r"`(\w+)`"
    type_and_default = r"\(([a-z ]+)(?:, (required|`.*?`))?\)"
    items = re.findall(rf"^- {setting_name} {type_and_default}: (.*)$", text, re.MULTILINE)
    rows = {name: [shown_default or "none", type_, meaning] for name, type_, shown_default, meaning in items}
    variant = re.search(r" with (\w+) = (.*)", heading)
    if variant:
        tag_name, tag_values = variant.groups()
        rows.setdefault(tag_name, ["required", "string", tag_values])
    name_list = r"(`[^.]*`)"  # such as "`epsilon` and `delta`"
    section_link = r"\[.*?\]\(#([\w-]+)\)"  # such as "[FedAvg](#strategy-with-name--fedavg)"
    for names, target in re.findall(rf"takes {name_list}\s+as in {section_link}", text):
        (source,) = (title for title in headings(SETTINGS) if anchor(title) == target)
        inherited = documented_settings(source)
        rows |= {name: inherited[name] for name in re.findall(setting_name, names)}
    return rows


@pytest.mark.parametrize(("heading", "kind"), ALL_SETTINGS, ids=[heading for heading, _ in ALL_SETTINGS])
def test_reference_lists_each_setting_and_default(heading: str, kind: type[Document]) -> None:
    documented = {name: row[0].strip("`") for name, row in documented_settings(heading).items()}
    # A field that is itself a table has its own heading, and is checked there.
    actual = {name: default(field) for name, field in kind.model_fields.items() if not documents(field.annotation)}
    path = heading.split("`")[1].strip("[]").removeprefix("baseline_")
    actual = {name: shown for name, shown in actual.items() if f"{path}.{name}" not in NOT_IN_DRAFTS}
    assert documented == actual | DRAFT_DEFAULTS.get(heading, {})


@pytest.mark.parametrize(("heading", "kind"), ALL_SETTINGS, ids=[heading for heading, _ in ALL_SETTINGS])
def test_reference_lists_each_allowed_value(heading: str, kind: type[Document]) -> None:
    for name, row in documented_settings(heading).items():
        allowed = literal_values(kind.model_fields[name].annotation)
        assert not [word for word in allowed if json.dumps(word) not in " ".join(row)], name


@pytest.mark.parametrize(("heading", "kind"), ALL_SETTINGS, ids=[heading for heading, _ in ALL_SETTINGS])
def test_reference_gives_each_type(heading: str, kind: type[Document]) -> None:
    for name, (_, documented_type, _) in documented_settings(heading).items():
        assert documented_type == type_name(kind.model_fields[name]), name


def type_name(field: Any) -> str:
    """Return a field's type as the reference writes it, such as "number or date"."""
    schema = TypeAdapter(field.annotation).json_schema()
    toml_names = {"array": "list", "object": "table"}
    names = [choice.get("format", choice["type"]) for choice in schema.get("anyOf", [schema])]
    return " or ".join(toml_names.get(name, name) for name in names if name != "null")


def default(field: Any) -> str:
    """Return a field's default as the reference writes it."""
    if field.default is PydanticUndefined:
        return "required"
    if field.default is None:
        return "none"
    return json.dumps(field.default)


def test_documented_task_has_every_task_function() -> None:
    (_, source), *_ = blocks((ROOT / "docs/how-to/pytorch-task.md").read_text(encoding="utf-8"), "python")
    functions = {node.name for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
    task = (ROOT / "fedbucket/networks/pytorch/user_task/task.py").read_text(encoding="utf-8")
    described = ast.get_docstring(ast.parse(task)) or ""
    assert functions == set(re.findall(r"def (\w+)\(", described))
