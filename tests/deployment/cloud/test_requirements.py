"""Each function's requirements.txt (`make requirements`) pins exactly the packages that the function needs.

The tests need no network: they read dependencies from the metadata of the installed packages.
"""

import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from importlib.metadata import PackageNotFoundError, requires
from importlib.util import find_spec
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
# For each requirements file, the extras of pyproject.toml that it must pin.
EXTRAS = {
    f"{cloud}_function/{file}": (f"{cloud}-function", *extras)
    for cloud in ("gcp", "azure")
    for file, extras in {
        "parent/requirements.txt": (),
        "client/requirements.txt": ("client",),
        "client/requirements-tables.txt": ("tables",),
        "client/requirements-encoders.txt": ("encoders",),
    }.items()
}
PYTHONS = ("3.14",)  # the versions that the cloud functions run
# The GPU packages that the Makefile leaves out of the requirements.
(CUDA_LINE,) = re.findall(r"^CUDA := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
CUDA = set(CUDA_LINE.split())
(COMMAND_LINE,) = re.findall(r"^COMMAND_LIBRARIES := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
(AZURE_TORCH,) = re.findall(r"^AZURE_TORCH := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
# Throughout this file, `function` is the path of a function's requirements file.
for_each_function = pytest.mark.parametrize("function", EXTRAS)


@for_each_function
def test_function_pins_match_the_constraints(function: str) -> None:
    constraints = read_requirements(ROOT / "constraints.txt")
    pins = {name: str(pin.specifier) for name, pin in constraints.items()}
    if function == "azure_function/client/requirements.txt":  # the latest PyTorch leaves it no room for data
        pins["torch"] = f"=={AZURE_TORCH}"
    used = [
        pin for pin in read_requirements(ROOT / function).values() if any(applies(pin, version) for version in PYTHONS)
    ]
    listed = {canonicalize_name(pin.name): str(pin.specifier) for pin in used}
    assert listed
    assert listed == {name: pins.get(name) for name in listed}, "run `make requirements`"


@for_each_function
def test_direct_requirements_are_pinned_within_bounds(function: str) -> None:
    listed = read_requirements(ROOT / function)
    for requirement in direct_requirements(function):
        name = canonicalize_name(requirement.name)
        assert name in listed, f"{requirement}: run `make requirements`"
        assert requirement.specifier.contains(str(listed[name].specifier).removeprefix("==")), requirement


@pytest.mark.lengthy
@pytest.mark.parametrize("version", PYTHONS)
@for_each_function
def test_function_lists_exactly_its_transitive_needs(function: str, version: str) -> None:
    if "encoders" in EXTRAS[function] and find_spec("transformers") is None:
        pytest.skip("needs the metadata of transformers: make transformers")
    listed = read_requirements(ROOT / function)
    applicable = {name for name, pin in listed.items() if applies(pin, version)}
    assert applicable == transitive_names(direct_requirements(function), version), "run `make requirements`"


def read_requirements(path: Path) -> dict[str, Requirement]:
    """Return the requirements in a file, by name."""
    lines = path.read_text(encoding="utf-8").splitlines()
    texts = [line for line in lines if line and not line.startswith("#")]
    return {canonicalize_name(requirement.name): requirement for requirement in map(Requirement, texts)}


def direct_requirements(function: str) -> list[Requirement]:
    """Return a function's direct requirements from pyproject.toml."""
    requirements = [base for base in declared_requirements("") if base.name not in COMMAND_LINE.split()]
    for extra in EXTRAS[function]:
        requirements += declared_requirements(extra)
    return requirements


def declared_requirements(extra: str) -> Iterator[Requirement]:
    """Yield an extra's requirements, with nested extras expanded. "" stands for the base dependencies."""
    texts = PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]
    for requirement in map(Requirement, texts):
        if requirement.name == "fedbucket":
            for other in sorted(requirement.extras):
                yield from declared_requirements(other)
        else:
            yield requirement


def transitive_names(direct: list[Requirement], version: str) -> set[str]:
    """Return the names of these requirements and of all that they require, on Linux."""
    extras_by_name: dict[str, set[str]] = {}
    pending = [requirement for requirement in direct if applies(requirement, version)]
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        is_visited = name in extras_by_name and requirement.extras <= extras_by_name[name]
        if name in CUDA or is_visited:
            continue
        extras_by_name[name] = extras_by_name.get(name, set()) | requirement.extras
        pending += required_by(requirement.name, extras_by_name[name], version)
    return set(extras_by_name)


def required_by(name: str, extras: set[str], version: str) -> list[Requirement]:
    """Return a package's direct requirements: those of its `extras`, and its base dependencies (the extra "")."""
    try:
        texts = requires(name) or []
    except PackageNotFoundError:  # only another Python version needs it, so its dependencies are unknown here
        texts = []
    return [
        requirement
        for requirement in map(Requirement, texts)
        if any(applies(requirement, version, extra) for extra in {"", *extras})
    ]


def applies(requirement: Requirement, version: str, extra: str = "") -> bool:
    """Return whether a requirement counts where the functions run: on Linux, under this version of CPython."""
    environment: Mapping[str, str] = {
        "extra": extra,
        "python_version": version,
        "python_full_version": f"{version}.0",
        "implementation_name": "cpython",
        "platform_python_implementation": "CPython",
        "platform_system": "Linux",
        "platform_machine": "x86_64",
        "sys_platform": "linux",
        "os_name": "posix",
    }
    return requirement.marker is None or requirement.marker.evaluate(dict(environment))


@pytest.mark.lengthy
@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("cloud", ["gcp", "azure"])
@pytest.mark.parametrize("side", ["parent", "client"])
def test_sbom_is_valid_and_lists_the_pins(cloud: str, side: str) -> None:
    function = f"{cloud}_function/{side}/requirements.txt"
    command = ["-m", "cyclonedx_py", "requirements", "--output-reproducible", "--no-validate", ROOT / function]
    process = subprocess.run([sys.executable, "-W", "ignore", *command], capture_output=True, text=True, check=True)
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(process.stdout) is None
    versions = {component["name"]: component["version"] for component in json.loads(process.stdout)["components"]}
    pins = read_requirements(ROOT / function)
    pinned_versions = {name: str(pin.specifier).removeprefix("==") for name, pin in pins.items()}
    assert versions == pinned_versions
