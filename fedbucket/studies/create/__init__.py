"""`fedbucket new`: write a runnable federation folder with synthetic data, as a starting point for the user's own."""

import re
from collections.abc import Iterator, Mapping
from importlib.resources import files as resources
from itertools import cycle, islice
from pathlib import Path
from string import Template, ascii_lowercase

import numpy as np

from fedbucket.learners.proposals.defaults import MIN_MASKED_CLIENTS
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import check_identifier
from fedbucket.studies.create.templates import PRIVATE_WITHOUT_TEMPLATE, TEST_SET, PrivateSettings, TaskTemplate

DEFAULT_SITES = 3
MAX_SITES = len(ascii_lowercase)
_RELATIVE_SIZES = (200, 150, 100)  # the sites' relative sizes, repeated if there are more than three sites
_MIN_ROWS = 40  # the fewest synthetic examples at a site
_SMALLEST_EPSILON = 1e-3  # noise cannot be calibrated for a smaller ε
_EXAMPLES_COMMENT = "          # the site's weight in the average; declare at least its training rows"
_FEATURES = 8
_TEST_ROWS = 400
_SITE_SHIFT = 1.5  # added to one feature at each site, so that the hospitals see different patients
_SCORE_NOISE_SD = 0.5  # makes the two synthetic classes overlap


def new_federation(
    path: Path,
    template: TaskTemplate | None = None,
    epsilon: float | None = None,
    mechanism: str | None = None,
    sites: int = DEFAULT_SITES,
    sampling_probability: float | None = None,
) -> list[Path]:
    """Write a federation folder at `path`, and return its files. The federation gets the folder's name.

    Args:
        template: an entry of `TEMPLATES`; None for a small PyTorch model of tables.
        epsilon: the privacy loss for one example, at δ = 1e-5; None for no differential privacy. A private study with
            at least three sites also gets secure aggregation.
        mechanism: "ornstein-uhlenbeck" or "dp-sgd"; None for the template's default.
        sites: how many clients share the synthetic examples.
        sampling_probability: the share of the examples in each private step; None for the default.

    Raises:
        SettingsError: the folder exists, its name is not a valid federation name, `epsilon` is too small, or the
            template does not support differential privacy.
    """
    from fedbucket.studies.create.protection import generate_keys, write_keys  # these import this module
    from fedbucket.studies.create.task_privacy import protect_task

    check_identifier(path.name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    if epsilon is not None and epsilon < _SMALLEST_EPSILON:
        raise SettingsError("--epsilon", [f"expected at least {_SMALLEST_EPSILON:g}, got {epsilon:g}"])

    if epsilon is None:
        sizes = _divide_examples(sites, scale=1)
        texts = _format_settings(path.name, sizes, template)
    else:
        private_settings = _find_private_settings(template)
        if mechanism:
            private_settings = private_settings._replace(mechanism=mechanism)
        # A model can need more examples to learn under noise, so a private template may scale up their number.
        sizes = _divide_examples(sites, private_settings.scale)
        texts = _format_settings(path.name, sizes, template)
        private_keys: dict[str, str] = {}
        public_keys: dict[str, str] = {}  # without keys, the study gets no secure aggregation
        if sites >= MIN_MASKED_CLIENTS:
            private_keys, public_keys = generate_keys(list(sizes))
        texts |= protect_task(texts, epsilon, private_settings, public_keys, sampling_probability)
        write_keys(path / "clients", private_keys)

    files = {name: text.encode() for name, text in texts.items()}
    files.update(_make_data(template, sizes))
    for name, content in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(content)
    key_files = sorted(path.glob("clients/*.key"))
    return [path / name for name in files] + key_files


def _divide_examples(sites: int, scale: int) -> dict[str, int]:
    """Divide the synthetic examples among the sites. `scale` multiplies their total."""
    weights = list(islice(cycle(_RELATIVE_SIZES), sites))
    total_rows = scale * sum(_RELATIVE_SIZES)
    sizes = {}
    for letter, weight in zip(ascii_lowercase[:sites], weights, strict=True):
        sizes[f"hospital-{letter}"] = max(_MIN_ROWS, total_rows * weight // sum(weights))
    return sizes


def _format_settings(name: str, sizes: Mapping[str, int], template: TaskTemplate | None) -> dict[str, str]:
    """Return the task and all settings without privacy, by file name."""
    entries = [f'[[client]]\nid = "{client}"\nexamples = {rows}' for client, rows in sizes.items()]
    entries[0] += _EXAMPLES_COMMENT
    roster = "\n\n".join(entries) + "\n"
    majority = len(sizes) // 2 + 1
    settings = fill("federation.toml", name=name, quorum=str(majority), clients=roster)
    texts = {"federation.toml": settings, "local.toml": fill("local.toml")}
    texts |= {f"clients/{client}.toml": fill("client.toml", name=name, client=client) for client in sizes}
    if template is None:
        return texts | {"task.py": fill("task.py")}
    texts["federation.toml"] = _replace_values(settings, {"rounds": str(template.rounds), **template.train})
    # The settings name CSV data files, but a template's data may have another format.
    texts = {file: text.replace(".csv", f".{template.suffix}") for file, text in texts.items()}
    return texts | {"task.py": fill(template.task)}


def _replace_values(toml_text: str, values: Mapping[str, str]) -> str:
    """Return the text with new values for these settings. Their comments are kept."""
    for setting, value in values.items():
        assignment = rf"^{setting} = [^ \n]+"  # ends before the line's comment
        toml_text = re.sub(assignment, f"{setting} = {value}", toml_text, flags=re.MULTILINE)
    return toml_text


def _find_private_settings(template: TaskTemplate | None) -> PrivateSettings:
    private_settings = PRIVATE_WITHOUT_TEMPLATE if template is None else template.private
    if private_settings is None:
        reason = "a NumPy task runs its own training loop, so single examples cannot be protected"
        raise SettingsError("--epsilon", [f"{reason}: use a PyTorch template, or --from with your tables"])
    return private_settings


def _make_data(template: TaskTemplate | None, sizes: Mapping[str, int]) -> Iterator[tuple[str, bytes]]:
    """Yield the files of each site's synthetic examples, and of the test set."""
    if template is None:
        for name, text in _make_default_tables(sizes).items():
            yield f"data/{name}.csv", text.encode()
        return
    random = np.random.default_rng(0)
    for site_number, (name, rows) in enumerate(sizes.items()):
        yield f"data/{name}.{template.suffix}", template.make(random, rows, site_number)
    yield f"data/test.{template.suffix}", template.make(random, _TEST_ROWS, TEST_SET)


def fill(template: str, /, **values: str) -> str:
    """Return the text of a template file in this folder, with each `$name` replaced by its entry in `values`."""
    text = (resources(__package__) / template).read_text(encoding="utf-8")
    return Template(text).substitute(values)


def _make_default_tables(sizes: Mapping[str, int]) -> dict[str, str]:
    """Return a CSV text for each site and for "test", with two classes that a hyperplane roughly separates."""
    random = np.random.default_rng(0)
    hyperplane = random.normal(size=_FEATURES)
    feature_names = [f"feature_{number}" for number in range(_FEATURES)]
    tables = {}
    rows_by_table = {**sizes, "test": _TEST_ROWS}
    for number, (name, count) in enumerate(rows_by_table.items()):
        inputs = random.normal(size=(count, _FEATURES))
        if name != "test":
            inputs[:, number % _FEATURES] += _SITE_SHIFT
        scores = inputs @ hyperplane + _SCORE_NOISE_SD * random.normal(size=count)
        labels = (scores > 0).astype(int)

        lines = [",".join([*feature_names, "class"])]
        for row, label in zip(inputs, labels, strict=True):
            cells = [f"{value:.4f}" for value in row]
            lines.append(",".join([*cells, str(label)]))
        tables[name] = "\n".join(lines) + "\n"
    return tables
