"""`fedbucket new`: write a runnable federation folder with synthetic data, as a starting point for the user's own."""

from collections.abc import Iterator, Mapping
from importlib.resources import files as resources
from itertools import cycle, islice
from pathlib import Path
from string import Template, ascii_lowercase

import numpy as np
import tomlkit

from fedbucket.files import creating_folder
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import check_identifier
from fedbucket.studies.create.builder import Outline, build_federation
from fedbucket.studies.create.methods import LOCAL_SGD, Method, StudyOptions, choose_method
from fedbucket.studies.create.protection import DEFAULT_EPSILON, format_client, generate_keys, write_keys
from fedbucket.studies.create.templates import PRIVATE_WITHOUT_TEMPLATE, TEST_SET, TaskTemplate, make_patients

DEFAULT_SITES = 3
MAX_SITES = len(ascii_lowercase)
_RELATIVE_SIZES = (200, 150, 100)  # the sites' relative sizes, repeated if there are more than three sites
_MIN_ROWS = 40  # the fewest synthetic examples at a site
_SMALLEST_EPSILON = 1e-3  # noise cannot be calibrated for a smaller ε
_TEST_ROWS = 400
_BY_STRAIN = "sees one strain of an infection, and the test set has all three strains"


def new_federation(
    path: Path,
    template: TaskTemplate | None = None,
    epsilon: float | None = DEFAULT_EPSILON,
    mechanism: str | None = None,
    sites: int = DEFAULT_SITES,
    sampling_probability: float | None = None,
    masked: bool | None = None,
) -> list[Path]:
    """Write a federation folder at `path`, and return its files. The federation gets the folder's name.

    Args:
        template: an entry of `TEMPLATES`; None for a small PyTorch model of tables.
        epsilon: the privacy loss for one example, at δ = 1e-5; None for no differential privacy.
        mechanism: "ornstein-uhlenbeck" or "dp-sgd"; None for the template's default.
        sites: how many clients share the synthetic examples.
        sampling_probability: the share of the examples in each private step; None for the default.
        masked: whether to use secure aggregation; None uses it from three sites on.

    Raises:
        SettingsError: the folder exists, its name is not a valid federation name, `epsilon` is too small, or the
            template does not support differential privacy.
    """
    options = StudyOptions(epsilon, mechanism=mechanism, masked=masked, sampling_probability=sampling_probability)
    return write_task_study(path, template, options, sites)


def write_task_study(
    path: Path, template: TaskTemplate | None, options: StudyOptions, sites: int | Mapping[str, int]
) -> list[Path]:
    """Do the same as `new_federation`, with all options. `sites` is their number, or each one's number of examples."""
    check_identifier(path.name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    if options.epsilon is not None and options.epsilon < _SMALLEST_EPSILON:
        raise SettingsError("--epsilon", [f"expected at least {_SMALLEST_EPSILON:g}, got {options.epsilon:g}"])

    private = template.private if template else PRIVATE_WITHOUT_TEMPLATE
    method = choose_method(options, _choose_plain_method(template), private)
    # A model can need more examples to learn under noise, so a private template may scale up their number.
    scale = private.scale if private and options.epsilon is not None else 1
    sizes = _divide_examples(sites, scale) if isinstance(sites, int) else sites
    if "test" in sizes:
        raise SettingsError("--client", ['the name "test" belongs to the test set: choose another'])
    private_keys, public_keys = generate_keys(list(sizes)) if options.should_mask(len(sizes)) else ({}, {})

    texts = _format_texts(Outline(path.name, sizes, method, public_keys=public_keys), options, template)
    files = {name: text.encode() for name, text in texts.items()}
    *site_files, test_file = _make_data(template, sizes)
    files.update([*site_files, test_file])
    files["local.toml"] += f"template_bytes = {sum(len(content) for _, content in site_files)}\n".encode()
    with creating_folder(path) as draft:
        for name, content in files.items():
            (draft / name).parent.mkdir(parents=True, exist_ok=True)
            (draft / name).write_bytes(content)
        key_files = write_keys(draft / "clients", private_keys)
    return [path / name for name in files] + [path / file.relative_to(draft) for file in key_files]


def _divide_examples(sites: int, scale: int) -> dict[str, int]:
    """Divide the synthetic examples among the sites. `scale` multiplies their total."""
    weights = list(islice(cycle(_RELATIVE_SIZES), sites))
    total_rows = scale * sum(_RELATIVE_SIZES)
    sizes = {}
    for letter, weight in zip(ascii_lowercase[:sites], weights, strict=True):
        sizes[f"hospital-{letter}"] = max(_MIN_ROWS, total_rows * weight // sum(weights))
    return sizes


def _choose_plain_method(template: TaskTemplate | None) -> Method:
    if template is None:
        return LOCAL_SGD
    changes = {name: tomlkit.value(text).unwrap() for name, text in template.train.items()}
    return Method(template.rounds, {**LOCAL_SGD.train, **changes})


def _format_texts(outline: Outline, options: StudyOptions, template: TaskTemplate | None) -> dict[str, str]:
    """Return the task and all settings, by file name."""
    suffix = template.suffix if template else "csv"
    division = "sees another part of the patients" if template else _BY_STRAIN
    federation_text, settings = build_federation(outline, options)
    texts = {"federation.toml": federation_text, "local.toml": fill("local.toml", suffix=suffix, division=division)}
    for client in outline.examples:
        data = f'"../data/{client}.{suffix}"        # passed to the task as `source`'
        texts[f"clients/{client}.toml"] = format_client(settings, client, data, task="../task.py")
    texts["task.py"] = fill(template.task if template else "task.py")
    return texts


def _make_data(template: TaskTemplate | None, sizes: Mapping[str, int]) -> Iterator[tuple[str, bytes]]:
    """Yield the files of each site's synthetic examples, and of the test set."""
    make = template.make if template else make_patients
    suffix = template.suffix if template else "csv"
    random = np.random.default_rng(0)
    for site_number, (name, rows) in enumerate(sizes.items()):
        yield f"data/{name}.{suffix}", make(random, rows, site_number)
    yield f"data/test.{suffix}", make(random, _TEST_ROWS, TEST_SET)


def fill(template: str, /, **values: str) -> str:
    """Return the text of a template file in this folder, with each `$name` replaced by its entry in `values`."""
    text = (resources(__package__) / template).read_text(encoding="utf-8")
    return Template(text).safe_substitute(values)  # a task may contain "$" itself
