"""`fedbucket new`: a federation folder that runs as it is, to be changed into one's own."""

import re
from collections.abc import Iterator, Mapping
from importlib.resources import files as resources
from pathlib import Path
from string import Template

import numpy as np

from fedbucket.exchange.errors import SettingsError
from fedbucket.exchange.settings import check_identifier
from fedbucket.scaffold.templates import Kind

_CLIENTS = {"hospital-a": 200, "hospital-b": 150, "hospital-c": 100}
_ROSTER = """\
[[client]]
id = "hospital-a"
examples = 200          # declared: the weight in the average; at most so many rows are used

[[client]]
id = "hospital-b"
examples = 150

[[client]]
id = "hospital-c"
examples = 100
"""
_FEATURES = 8
_TEST_ROWS = 400


def new_federation(path: Path, template: Kind | None = None) -> list[Path]:
    """Write a federation folder at `path`, named for its last part, and return its files.

    Args:
        template: another kind of data than tables.

    Raises:
        SettingsError: the folder exists, or its name cannot be a federation's.
    """
    check_identifier(path.name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    settings = fill("federation.toml", name=path.name, quorum="2", clients=_ROSTER)
    contents = {"federation.toml": settings, "task.py": fill("task.py"), "local.toml": fill("local.toml")}
    for client in _CLIENTS:
        contents[f"clients/{client}.toml"] = fill("client.toml", name=path.name, client=client)
    files = {name: text.encode() for name, text in contents.items()}
    if template is None:
        files |= {f"data/{name}.csv": rows.encode() for name, rows in _made_up_rows().items()}
    else:
        files = dict(_changed(files, template))
    for name, content in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(content)
    return [path / name for name in files]


def _changed(files: Mapping[str, bytes], template: Kind) -> Iterator[tuple[str, bytes]]:
    """Yield the files of a federation with another task, other data, and settings that fit these."""
    for name, content in files.items():
        text = fill(template.task) if name == "task.py" else content.decode()
        if name == "federation.toml":
            for setting, value in {"rounds": str(template.rounds), **template.train}.items():
                text = re.sub(rf"(?m)^{setting} = [^ \n]+", f"{setting} = {value}", text)
        yield name, text.replace(".csv", f".{template.suffix}").encode() if name.endswith(".toml") else text.encode()
    random = np.random.default_rng(0)
    for client, (name, rows) in enumerate({**_CLIENTS, "test": _TEST_ROWS}.items()):
        yield f"data/{name}.{template.suffix}", template.make(random, rows, client)


def fill(template: str, /, **values: str) -> str:
    """Return the text of a file of this folder, with `values` in the places that bear their names."""
    return Template((resources(__package__) / template).read_text(encoding="utf-8")).substitute(values)


def _made_up_rows() -> dict[str, str]:
    random = np.random.default_rng(0)
    plane = random.normal(size=_FEATURES)
    tables = {}
    for number, (name, count) in enumerate({**_CLIENTS, "test": _TEST_ROWS}.items()):
        inputs = random.normal(size=(count, _FEATURES))
        if name != "test":
            inputs[:, number] += 1.5  # each hospital sees other patients
        classes = (inputs @ plane + 0.5 * random.normal(size=count) > 0).astype(int)
        header = ",".join([*(f"feature_{number}" for number in range(_FEATURES)), "class"])
        rows = [
            ",".join([*(f"{value:.4f}" for value in row), str(label)])
            for row, label in zip(inputs, classes, strict=True)
        ]
        tables[name] = "\n".join([header, *rows]) + "\n"
    return tables
