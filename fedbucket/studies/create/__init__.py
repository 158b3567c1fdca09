"""`fedbucket new`: a federation folder that runs as it is, to be changed into one's own."""

import re
from collections.abc import Iterator, Mapping
from importlib.resources import files as resources
from itertools import cycle, islice
from pathlib import Path
from string import Template, ascii_lowercase

import numpy as np

from fedbucket.learners.proposals.defaults import FEWEST_MASKED
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import check_identifier
from fedbucket.studies.create.templates import PRIVATE_WITHOUT_TEMPLATE, TEST_SET, Kind, PrivateSettings

DEFAULT_SITES = 3
MOST_SITES = len(ascii_lowercase)
_SIZES = (200, 150, 100)  # of the sites, in turn
_FEWEST_ROWS = 40
_SMALLEST_EPSILON = 1e-3  # for which noise can be calibrated
_DECLARED = "          # declared: the weight in the average; at least the rows to train on"
_FEATURES = 8
_TEST_ROWS = 400


def new_federation(
    path: Path,
    template: Kind | None = None,
    epsilon: float | None = None,
    mechanism: str | None = None,
    sites: int = DEFAULT_SITES,
    sampling_probability: float | None = None,
) -> list[Path]:
    """Write a federation folder at `path`, named for its last part, and return its files.

    Args:
        template: another kind of data than tables.
        epsilon: for one example, with δ = 1e-5; None for no differential privacy. From three sites on, it comes with
            secure aggregation.
        mechanism: "ornstein-uhlenbeck" or "dp-sgd"; None for the template's default.
        sites: how many clients share the synthetic examples.
        sampling_probability: the share of the examples in each private step; None for the default.

    Raises:
        SettingsError: the folder exists, its name cannot be a federation's, or the template cannot be private.
    """
    from fedbucket.studies.create.protection import generate_keys, write_keys  # these import this module
    from fedbucket.studies.create.task_privacy import protect_task

    check_identifier(path.name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    if epsilon is not None and epsilon < _SMALLEST_EPSILON:
        raise SettingsError("--epsilon", [f"expected at least {_SMALLEST_EPSILON:g}, got {epsilon:g}"])
    private = None if epsilon is None else _find_private_settings(template)
    sizes = _share_rows(sites, private.scale if private else 1)
    texts = _format_settings(path.name, sizes, template)
    if epsilon is not None and private is not None:
        private_keys, public_keys = generate_keys(list(sizes)) if sites >= FEWEST_MASKED else ({}, {})
        private = private._replace(mechanism=mechanism or private.mechanism)
        texts |= protect_task(texts, epsilon, private, public_keys, sampling_probability)
        write_keys(path / "clients", private_keys)
    files = {name: text.encode() for name, text in texts.items()} | dict(_make_data(template, sizes))
    for name, content in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(content)
    return [*(path / name for name in files), *sorted(path.glob("clients/*.key"))]


def _share_rows(sites: int, scale: int) -> dict[str, int]:
    """Return each site's number of examples. Their total hardly depends on the number of sites."""
    weights = list(islice(cycle(_SIZES), sites))
    rows = [max(_FEWEST_ROWS, scale * sum(_SIZES) * weight // sum(weights)) for weight in weights]
    return {f"hospital-{letter}": each for letter, each in zip(ascii_lowercase[:sites], rows, strict=True)}


def _format_settings(name: str, sizes: Mapping[str, int], template: Kind | None) -> dict[str, str]:
    """Return the task and all settings without privacy, by file name."""
    entries = [f'[[client]]\nid = "{client}"\nexamples = {rows}' for client, rows in sizes.items()]
    roster = "\n\n".join([entries[0] + _DECLARED, *entries[1:]]) + "\n"
    settings = fill("federation.toml", name=name, quorum=str(len(sizes) // 2 + 1), clients=roster)
    texts = {"federation.toml": settings, "local.toml": fill("local.toml")}
    texts |= {f"clients/{client}.toml": fill("client.toml", name=name, client=client) for client in sizes}
    if template is None:
        return texts | {"task.py": fill("task.py")}
    for setting, value in {"rounds": str(template.rounds), **template.train}.items():
        texts["federation.toml"] = re.sub(
            rf"(?m)^{setting} = [^ \n]+", f"{setting} = {value}", texts["federation.toml"]
        )
    texts = {file: text.replace(".csv", f".{template.suffix}") for file, text in texts.items()}
    return texts | {"task.py": fill(template.task)}


def _find_private_settings(template: Kind | None) -> PrivateSettings:
    private = PRIVATE_WITHOUT_TEMPLATE if template is None else template.private
    if private is None:
        reason = "a NumPy task trains itself, so single examples cannot be protected"
        raise SettingsError("--epsilon", [f"{reason}: use a PyTorch template, or --from with your tables"])
    return private


def _make_data(template: Kind | None, sizes: Mapping[str, int]) -> Iterator[tuple[str, bytes]]:
    """Yield the files of each site's synthetic examples, and of the test set."""
    if template is None:
        yield from ((f"data/{name}.csv", rows.encode()) for name, rows in _made_up_rows(sizes).items())
        return
    random = np.random.default_rng(0)
    for client, (name, rows) in enumerate(sizes.items()):
        yield f"data/{name}.{template.suffix}", template.make(random, rows, client)
    yield f"data/test.{template.suffix}", template.make(random, _TEST_ROWS, TEST_SET)


def fill(template: str, /, **values: str) -> str:
    """Return the text of a file of this folder, with `values` in the places that bear their names."""
    return Template((resources(__package__) / template).read_text(encoding="utf-8")).substitute(values)


def _made_up_rows(sizes: Mapping[str, int]) -> dict[str, str]:
    random = np.random.default_rng(0)
    plane = random.normal(size=_FEATURES)
    tables = {}
    for number, (name, count) in enumerate({**sizes, "test": _TEST_ROWS}.items()):
        inputs = random.normal(size=(count, _FEATURES))
        if name != "test":
            inputs[:, number % _FEATURES] += 1.5  # each hospital sees other patients
        classes = (inputs @ plane + 0.5 * random.normal(size=count) > 0).astype(int)
        header = ",".join([*(f"feature_{number}" for number in range(_FEATURES)), "class"])
        rows = [
            ",".join([*(f"{value:.4f}" for value in row), str(label)])
            for row, label in zip(inputs, classes, strict=True)
        ]
        tables[name] = "\n".join([header, *rows]) + "\n"
    return tables
