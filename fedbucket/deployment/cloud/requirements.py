"""Find fedbucket's pinned requirements for the cloud functions, and check a task's own requirements against them.

Only the requirements that the files list are compared. Finding conflicts among transitive dependencies needs a package
index, and is left to pip.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.resources import files
from itertools import combinations
from pathlib import Path
from typing import Literal

import webencodings
from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.task_files import REQUIREMENTS

Variant = Literal["tables", "torch", "encoders"]
"""What a client's package can run: "tables" has no PyTorch, "torch" adds it, "encoders" adds pretrained encoders."""

PIN_FILES = {"tables": "requirements-tables.txt", "torch": REQUIREMENTS, "encoders": "requirements-encoders.txt"}
PYTHONS = {"gcp": "3.14", "azure": "3.14"}  # as in infra/modules/functions-*

_COMMENT = re.compile(r"(^|\s)#.*")
_INCLUDED_FILE = re.compile(r"-r|-c|--requirement|--constraint")
_EDITABLE_OPTION = r"(-e\s*|--editable[\s=]+)"
_PATH_START = r"(\.|/|~|file:)"
_LOCAL_PATH = re.compile(rf"{_EDITABLE_OPTION}?{_PATH_START}")  # such as ../library or -e ./library
_URL = re.compile(r"[\w+]+://")  # such as https:// or git+ssh://
_ADVICE = (
    "Remove or relax these lines. A study's digest covers its task's requirements.txt, so ask the coordinator for a "
    "corrected task, or run the site on a machine of your own"
)


@dataclass(frozen=True)
class _Line:
    """A requirement, and the file that states it; None for fedbucket's own pins."""

    requirement: Requirement
    path: Path | None


def pin_file(cloud: str, variant: Variant) -> Path:
    """Return the file with the pinned requirements of a client's functions."""
    return Path(str(files(f"fedbucket.{cloud}_function.client") / PIN_FILES[variant]))


def parent_pin_file(cloud: str) -> Path:
    """Return the file with the pinned requirements of the parent's functions."""
    return Path(str(files(f"fedbucket.{cloud}_function.parent") / REQUIREMENTS))


def list_requirements(tasks: Sequence[Path]) -> list[Path]:
    """Return the requirements files that task folders declare."""
    return [task / REQUIREMENTS for task in tasks if (task / REQUIREMENTS).is_file()]


def read_requirements(path: Path) -> str:
    """Return the text of a requirements file in UTF-8, or in the UTF-16 that PowerShell's `pip freeze >` writes."""
    text, _ = webencodings.decode(path.read_bytes(), "utf-8")
    return str(text)


def find_conflicts(cloud: str, pins: Path, declared: Sequence[Path]) -> list[str]:
    """Return why pip could not install the `declared` files together with `pins` in a cloud, one line per reason.

    Example:
        `find_conflicts("gcp", pin_file("gcp", "torch"), [Path("project/requirements.txt")])` returns
        `["project/requirements.txt requires numpy<2, but fedbucket pins numpy==2.6.0"]`.
    """
    problems = []
    by_name: defaultdict[str, list[_Line]] = defaultdict(list)
    for path in (pins, *declared):
        for text in _list_lines(path):
            try:
                requirement = _parse_line(text)
            except ValueError as error:
                problems.append(f"{path}: {text!r} {error}")
                continue
            if requirement is not None and _applies(requirement, cloud):
                origin = None if path is pins else path
                by_name[canonicalize_name(requirement.name)].append(_Line(requirement, origin))

    for lines in by_name.values():
        for first, second in combinations(lines, 2):
            if not _are_compatible(first, second):
                problems.append(_describe_conflict(first, second))
    return problems


def require_no_conflicts(cloud: str, pins: Path, declared: Sequence[Path]) -> None:
    """Raise TaskError if `find_conflicts` finds any."""
    conflicts = find_conflicts(cloud, pins, declared)
    if conflicts:
        raise TaskError("\n  ".join(["The cloud's build would fail, so nothing was packaged:", *conflicts, _ADVICE]))


def find_task_conflicts(task: Path, variant: Variant) -> list[str]:
    """Return the conflicts that a task would have in the functions of either cloud."""
    conflicts = []
    for cloud in PYTHONS:
        conflicts += find_conflicts(cloud, pin_file(cloud, variant), list_requirements([task]))
    return list(dict.fromkeys(conflicts))


def _list_lines(path: Path) -> Iterator[str]:
    joined = re.sub(r"\\\r?\n", " ", read_requirements(path))  # a backslash continues a line
    for line in joined.splitlines():
        text = _COMMENT.sub("", line).strip()
        if text:
            yield text


def _parse_line(text: str) -> Requirement | None:
    """Return a line's requirement; None for an option or a URL. Raises ValueError if the line cannot be installed."""
    if _INCLUDED_FILE.match(text) or _LOCAL_PATH.match(text):
        raise ValueError("names a local file or folder, which is not part of the package")
    if "--hash" in text:
        raise ValueError("has a hash, so pip would require a hash for every other library too")
    if text.startswith("-") or _URL.match(text):
        return None
    try:
        requirement = Requirement(text.partition(" --")[0])  # without any options for pip
    except InvalidRequirement:
        raise ValueError("is not a valid requirement") from None
    if requirement.url is not None and requirement.url.startswith("file:"):  # as `pip freeze` writes under conda
        raise ValueError("names a local file or folder, which is not part of the package")
    return requirement


def _applies(requirement: Requirement, cloud: str) -> bool:
    """Return whether a requirement's environment marker, if any, is true on the platform of a cloud's functions."""
    environment = {
        "extra": "",
        "implementation_name": "cpython",
        "os_name": "posix",
        "platform_machine": "x86_64",
        "platform_python_implementation": "CPython",
        "platform_system": "Linux",
        "python_full_version": f"{PYTHONS[cloud]}.0",
        "python_version": PYTHONS[cloud],
        "sys_platform": "linux",
    }
    return requirement.marker is None or requirement.marker.evaluate(environment)


def _are_compatible(first: _Line, second: _Line) -> bool:
    """Return whether some version satisfies both lines. A URL has no known version, so it cannot match a pin."""
    is_first_pinned_by_fedbucket = first.path is None  # `find_conflicts` lists fedbucket's pins before other lines
    if is_first_pinned_by_fedbucket and second.requirement.url is not None:
        return False
    both = first.requirement.specifier & second.requirement.specifier
    return any(both.contains(version, prereleases=True) for version in _list_candidates(both))


def _list_candidates(specifiers: SpecifierSet) -> Iterator[Version]:
    """Yield the versions to try: the lowest version, each bound, and a version just above each bound.

    If any version satisfies the specifiers, one of these candidates does.
    """
    yield Version("0")
    for specifier in specifiers:
        try:
            bound = Version(specifier.version.removesuffix(".*"))
        except InvalidVersion:  # the operator === accepts any text
            continue
        yield bound
        yield Version(f"{bound.base_version}.0.0.0.1")  # for ">1.2", 1.2.0.0.0.1: below any realistic next release


def _describe_conflict(first: _Line, second: _Line) -> str:
    requirement = _format_without_marker(second.requirement)
    other_requirement = _format_without_marker(first.requirement)
    if first.path is None:
        return f"{second.path} requires {requirement}, but fedbucket pins {other_requirement}"
    return f"{second.path} requires {requirement}, but {first.path} requires {other_requirement}"


def _format_without_marker(requirement: Requirement) -> str:
    return str(requirement).partition(";")[0].strip()
