"""What `make requirements` writes: each function's requirements.txt holds pins of all that it needs, and no others.

Without the network: what requires what is read from the metadata of what is installed here.
"""

import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from importlib.metadata import PackageNotFoundError, distributions, requires
from importlib.util import find_spec
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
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
PYTHONS = ("3.11", "3.12", "3.13")  # the ones on which the functions run
(CUDA,) = (set(names.split()) for names in re.findall(r"^CUDA := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE))
FUNCTIONS = pytest.mark.parametrize("function", EXTRAS)


@FUNCTIONS
def test_every_requirement_of_a_function_is_a_pin_of_the_constraints(function: str) -> None:
    pins = {name: str(each.specifier) for name, each in lines(ROOT / "constraints.txt").items()}
    used = [each for each in lines(ROOT / function).values() if any(applies(each, version) for version in PYTHONS)]
    listed = {canonicalize_name(each.name): str(each.specifier) for each in used}
    assert listed
    assert listed == {name: pins.get(name) for name in listed}, "make requirements"


@FUNCTIONS
def test_what_the_extras_of_a_function_ask_for_is_pinned_within_their_bounds(function: str) -> None:
    listed = lines(ROOT / function)
    for each in direct(function):
        name = canonicalize_name(each.name)
        assert name in listed, f"{each}: make requirements"
        assert each.specifier.contains(str(listed[name].specifier).removeprefix("==")), each


@pytest.mark.parametrize("version", PYTHONS)
@FUNCTIONS
def test_a_function_installs_what_its_requirements_require_and_nothing_else(function: str, version: str) -> None:
    if "encoders" in EXTRAS[function] and find_spec("transformers") is None:
        pytest.skip("needs the metadata of transformers: make transformers")
    listed = lines(ROOT / function)
    installed = {name for name, each in listed.items() if applies(each, version)}
    assert installed == reached(direct(function), version), "make requirements"


def test_the_pins_allow_the_python_of_debian_12():
    pins = lines(ROOT / "constraints.txt")
    pinned = [each for each in distributions() if canonicalize_name(each.name) in pins]
    needed = reached(list(declared("dev")), "3.11")
    bounds = {canonicalize_name(each.name): SpecifierSet(each.metadata.get("Requires-Python", "")) for each in pinned}
    assert [name for name, bound in bounds.items() if name in needed and "3.11.2" not in bound] == []


def lines(path: Path) -> dict[str, Requirement]:
    """Return the requirements in a file, by name."""
    texts = [line for line in path.read_text(encoding="utf-8").splitlines() if line and not line.startswith("#")]
    return {canonicalize_name(each.name): each for each in map(Requirement, texts)}


def direct(function: str) -> list[Requirement]:
    """Return what pyproject.toml asks for, for a function."""
    return [*declared(""), *(each for extra in EXTRAS[function] for each in declared(extra))]


def declared(extra: str) -> Iterator[Requirement]:
    for each in map(Requirement, PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]):
        if each.name == "fedbucket":
            for other in sorted(each.extras):
                yield from declared(other)
        else:
            yield each


def reached(direct: list[Requirement], version: str) -> set[str]:
    """Return the names of these requirements and of all that they require, on Linux."""
    found: dict[str, set[str]] = {}
    waiting = [each for each in direct if applies(each, version)]
    while waiting:
        each = waiting.pop()
        name = canonicalize_name(each.name)
        if name not in CUDA and not (name in found and each.extras <= found[name]):
            found[name] = found.get(name, set()) | each.extras
            waiting += required_by(each.name, found[name], version)
    return set(found)


def required_by(name: str, extras: set[str], version: str) -> list[Requirement]:
    try:
        texts = requires(name) or []
    except PackageNotFoundError:  # of another Python than this: what it requires is not known here
        texts = []
    return [each for each in map(Requirement, texts) if any(applies(each, version, extra) for extra in {"", *extras})]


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
@pytest.mark.sampled
@pytest.mark.parametrize("cloud", ["gcp", "azure"])
@pytest.mark.parametrize("side", ["parent", "client"])
def test_the_bill_of_materials_of_a_function_names_its_pins_and_is_cyclonedx(cloud: str, side: str) -> None:
    function = f"{cloud}_function/{side}/requirements.txt"
    command = ["-m", "cyclonedx_py", "requirements", "--output-reproducible", "--no-validate", ROOT / function]
    done = subprocess.run([sys.executable, "-W", "ignore", *command], capture_output=True, text=True, check=True)
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(done.stdout) is None
    named = {each["name"]: each["version"] for each in json.loads(done.stdout)["components"]}
    pins = lines(ROOT / function)
    assert named == {name: str(each.specifier).removeprefix("==") for name, each in pins.items()}
