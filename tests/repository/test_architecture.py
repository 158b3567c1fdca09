"""The architecture, from the code's own imports: they point down, and few packages import cloud SDKs or torch."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from functools import cache

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from fedbucket.learners.kinds import KINDS, kind_named
from fedbucket.learners.sums.kind import SumKind
from fedbucket.protocol import errors
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.ui.cli import COMMANDS, load_command
from tests.repository import imports as house
from tests.repository.imports import (
    HOUSE,
    INSTALLED,
    PACKAGES,
    ROOT,
    UNINSTALLED,
    graph,
    imports,
    module_of,
    package_of,
    production,
    sources,
)

# Rooms: an import of one of these belongs below one of those paths, and nowhere else.
CLOUDS = {"google", "azure", "boto3", "botocore", "requests", "urllib3", "functions_framework", "cloudevents"}
CLOUD_ROOMS = (
    "fedbucket/protocol/stores/",
    "gcp_function/",
    "azure_function/",
    "fedbucket/local/emulators/",
    "emulation/",
    "tests/",
)
TORCH = {"torch"}
TORCH_ROOMS = (
    "fedbucket/learners/neural/",
    "fedbucket/learners/encoder/network.py",
    "fedbucket/learners/encoder/kind.py",  # sets the number of threads, on demand
    "fedbucket/learners/superseded/counting_task.py",
    "fedbucket/deployment/connect/weights.py",  # returns a state dict, on demand
    "examples/",
    "benchmarks/",
    "tests/",
    "fedbucket/client/device.py",  # asks torch on demand whether a GPU exists
    "fedbucket/studies/create/task.py",  # the file that an organisation begins with, and its kin
    "fedbucket/studies/create/image_task.py",
    "fedbucket/studies/create/text_task.py",
    "fedbucket/studies/create/lora_text_task.py",
    "fedbucket/studies/create/flower_task.py",
)
PICKLES = {"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "joblib", "marshal", "shelve"}

# Where a module is not called as its distribution.
DISTRIBUTIONS = {
    "mlflow": "mlflow-skinny",
    "PIL": "pillow",
    "docx": "python-docx",
    "resvg_py": "resvg-py",
    "sklearn": "scikit-learn",
    "markupsafe": "jinja2",
    "werkzeug": "flask",
}


def outside(rooms: tuple[str, ...], modules: set[str], typing: bool = True) -> list[str]:
    return [
        str(found)
        for found in imports()
        if found.top in modules and not found.path.startswith(rooms) and (typing or not found.typing)
    ]


def test_the_imports_are_seen() -> None:
    """Of this very test: a parser that sees nothing would pass everything."""
    assert len(imports()) > 200
    assert {"protocol", "aggregator", "client", "torch", "numpy", "pydantic"} <= {found.top for found in imports()}
    assert any(
        found.path == "aggregator/rounds.py" and found.module == "fedbucket.protocol.triggers.events"
        for found in imports()
    )


def test_every_python_file_belongs_to_a_known_package() -> None:
    strays = [path for path in sources() if path.relative_to(ROOT).parts[0] not in HOUSE | {"deploy", "docs", "infra"}]
    assert not strays


def test_every_folder_of_an_installed_package_is_a_package() -> None:
    folders = {path.parent for path in sources() if path.relative_to(ROOT).parts[0] in PACKAGES}
    assert [folder for folder in sorted(folders) if not (folder / "__init__.py").exists()] == []


def test_uninstalled_folders_are_imported_only_from_later_ones():
    ranks = {folder: rank for rank, folder in enumerate(UNINSTALLED)}
    candidates = [entry for entry in imports() if entry.top in ranks]
    assert candidates
    upward = [str(entry) for entry in candidates if ranks[entry.top] > ranks.get(package_of(entry.path), -1)]
    assert upward == []


KIND_FOLDERS = {name.partition(".")[0] for name in KINDS.values()}
# Code that exists for one kind alone, with that kind's folder.
FOR_ONE_KIND = {
    "fedbucket/learners/kinds.py": "arrays",  # tells a NumPy task from a PyTorch task
    "fedbucket/deployment/connect/pytorch.py": "neural",  # `round.train`
    "fedbucket/studies/audit/one_round.py": "neural",  # audits DP-SGD
    "fedbucket/deployment/runtime/torchrun.py": "neural",  # starts the ranks of private PyTorch rounds
    "fedbucket/reports/runs/export_files.py": "neural",  # `--to peft`
    "fedbucket/local/statistics.py": "statistics",  # `fedbucket statistics`
}


def test_only_its_own_folder_imports_a_kind_of_model() -> None:
    strays = set()
    for found in imports():
        folder = found.module.partition("fedbucket.learners.")[2].partition(".")[0]
        is_outside = not found.path.startswith((f"fedbucket/learners/{folder}/", "fedbucket/learners/superseded/"))
        if found.path.startswith("fedbucket/learners/stacking/") and folder in ("additive", "trees"):
            continue  # it combines these two
        if folder in KIND_FOLDERS and is_outside and package_of(found.path) not in UNINSTALLED:
            strays.add((found.path, folder))
    assert strays == set(FOR_ONE_KIND.items())


def test_every_table_model_has_a_kind_and_an_unknown_one_is_refused() -> None:
    for name, entry in MODELS.items():
        assert issubclass(kind_named(name), SumKind) == entry.uses_sums
    with pytest.raises(errors.SettingsError, match="'forest'"):
        kind_named("forest")


def test_no_modules_import_each_other() -> None:
    assert "fedbucket.protocol.keys" in graph()["fedbucket.aggregator.rounds"]
    assert house.circles() == []


def test_no_files_of_the_learners_import_each_other_even_inside_functions() -> None:
    modules = {name: targets for name, targets in graph(lazy=True).items() if name.startswith("fedbucket.learners")}
    assert "fedbucket.learners.sums.site" in modules["fedbucket.learners.sums.kind"]
    assert house.circles(modules) == []


def test_only_the_modules_that_select_a_method_import_superseded_ones() -> None:
    paths = {found.path for found in imports() if found.module.startswith("fedbucket.learners.superseded")}
    current = {path for path in paths if not path.startswith(("fedbucket/learners/superseded/", "tests/"))}
    assert current == {f"fedbucket/learners/{kind}/methods.py" for kind in ("additive", "regression", "statistics")}


ALSO_FOR_OLDER_VERSIONS = ("tests/compatibility/", "tests/reference/")


def test_every_internal_import_names_a_path_in_the_checkout() -> None:
    """Editors and type checkers resolve an import by its path. This also rules out the released aliases."""
    paths = {
        str(found): ROOT / found.module.replace(".", "/")
        for found in imports()
        if found.module.startswith("fedbucket.") and not found.path.startswith(ALSO_FOR_OLDER_VERSIONS)
    }
    exists = lambda path: path.is_dir() or path.with_suffix(".py").exists()  # noqa: E731
    assert [name for name, path in paths.items() if not exists(path) and not is_defined_in_package(path)] == []


def is_defined_in_package(path) -> bool:
    init = path.parent / "__init__.py"
    if not init.exists():
        return False
    starred = [path.parent / f"{name}.py" for name in re.findall(r"(\w+) import \*", init.read_text())]
    return any(re.search(rf"\b{path.name}\b", file.read_text()) for file in (init, *starred))


def test_a_circle_of_imports_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    back = house.Import("fedbucket/protocol/keys.py", 1, "fedbucket.aggregator.rounds", lazy=False, typing=False)
    found = [*imports(), back]
    monkeypatch.setattr(house, "imports", lambda: found)
    assert house.circles()


def test_nothing_is_imported_by_the_name_of_its_folder() -> None:
    """Where `client` can be imported, a user's own client.py was meant."""
    bare = [str(found) for found in imports() if found.module.partition(".")[0] in INSTALLED]
    assert bare == []


def test_the_wheels_packages_are_the_folders_that_exist() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    assert declared == sorted({module_of(path.parent / "__init__.py") for path in production()})


def test_cloud_sdks_stay_with_the_stores_and_the_functions() -> None:
    assert outside(CLOUD_ROOMS, CLOUDS) == []


def test_torch_stays_with_the_clients() -> None:
    assert outside(TORCH_ROOMS, TORCH, typing=False) == []


def test_the_client_imports_torch_only_to_check_a_device() -> None:
    """Lazy imports and imports for type checkers count too."""
    paths = {found.path for found in imports() if found.path.startswith("fedbucket/client/") and found.top == "torch"}
    assert paths == {"fedbucket/client/device.py"}


def test_nothing_is_ever_pickled() -> None:
    assert outside(("tests/compatibility/", "tests/ui/notebook/"), PICKLES) == []  # users pickle estimators


def test_nothing_but_the_retention_command_removes_an_object() -> None:
    """And the stores, which are asked to; conformance clears the prefix that it made by the SDKs.

    A run's own bucket removes what a loss of power has cut.
    """
    rooms = (
        "fedbucket/protocol/stores/",
        "fedbucket/deployment/self_hosted/retention.py",
        "fedbucket/reports/runs/bucket.py",
        "tests/",
    )
    rooms += ("fedbucket/client/consortium/relay.py",)  # masking keys, in a store of their own
    calls = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in sources()
        if b"remove" in path.read_bytes()
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Attribute) and node.attr in {"remove", "_remove"}
    ]
    assert any(call.startswith("fedbucket/deployment/self_hosted/retention.py") for call in calls), (
        "a parser that sees nothing passes all"
    )
    assert [call for call in calls if not call.startswith(rooms)] == []


HEAVY = [
    "torch",
    "scipy",
    "sklearn",
    "dp_accounting",
    "jinja2",
    "google.cloud.storage",
    "azure.core",
    "boto3",
    "urllib3",
]


def modules_of(*packages: str) -> list[str]:
    """All modules below these packages, but for the stores, which import a cloud's SDK when they are opened."""
    names = [module_of(path) for path in production() if module_of(path).partition(".")[2].startswith(packages)]
    return [name for name in names if not name.startswith("fedbucket.protocol.stores.")]


def loaded_by(modules: list[str]) -> list[str]:
    """Which of HEAVY a new process holds that has imported `modules`."""
    code = f"import sys, {', '.join(modules)}; print(*[name for name in {HEAVY} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_the_parents_side_starts_without_what_only_clients_need() -> None:
    modules = modules_of("protocol", "aggregator")
    assert {"fedbucket.aggregator.rounds", "fedbucket.protocol.stores"} <= set(modules)
    assert loaded_by(modules) == []


def test_the_command_line_and_the_help_of_each_command_load_no_library_of_a_role() -> None:
    modules = [load_command(name).callback.__module__ for name in COMMANDS]
    assert len(set(modules)) == len(COMMANDS)
    assert loaded_by(modules) == []


def test_what_is_loaded_is_seen() -> None:
    assert loaded_by(["jinja2"]) == ["jinja2"]


# What is installed


@cache
def read_pyproject() -> dict[str, list[Requirement]]:
    """Requirements by extra; those of everybody under ''."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = {"": project["dependencies"], **project["optional-dependencies"]}
    return {extra: [Requirement(text) for text in texts] for extra, texts in extras.items()}


def read_constraints() -> dict[str, str]:
    lines = [line.split("#")[0].strip() for line in (ROOT / "constraints.txt").read_text().splitlines()]
    pins = [line.split("==") for line in lines if line]
    assert all(len(pin) == 2 for pin in pins), "every line of constraints.txt is name==version"
    names = [canonicalize_name(name) for name, _ in pins]
    assert len(set(names)) == len(names), "no name is pinned twice"
    return {canonicalize_name(name): version for name, version in pins}


def declared(*extras: str) -> set[str]:
    return {canonicalize_name(requirement.name) for extra in extras for requirement in read_pyproject()[extra]}


def test_every_dependency_has_a_pin_that_it_allows() -> None:
    pins = read_constraints()
    for requirements in read_pyproject().values():
        for requirement in requirements:
            name = canonicalize_name(requirement.name)
            if name != "fedbucket":
                assert name in pins, f"{name} has no pin in constraints.txt"
                assert requirement.specifier.contains(pins[name]), f"{requirement} does not allow {pins[name]}"


# By role, the extra that it installs, and where its modules stand; the longest name that fits a module counts.
ROLES: dict[str, tuple[str, ...]] = {
    "": (
        "fedbucket",
        "fedbucket.client.privacy.accounting",
        "fedbucket.client.privacy.noise_level",
        "fedbucket.client.ledger",
        "fedbucket.client.privacy.mechanisms",
        "fedbucket.client.privacy.ou",
        "fedbucket.tables.formats.cells",
        "fedbucket.tables.rows.encoding",
        "fedbucket.tables.formats.reading",
        "fedbucket.reports.runs.folder",
        "fedbucket.reports.runs.journal",
        "fedbucket.reports.content.bucket",
        "fedbucket.reports.content.lines",
        "fedbucket.learners.results",
    ),
    "onnx": (
        "fedbucket.learners.prediction.onnx_dates",
        "fedbucket.learners.prediction.onnx_export",
        "fedbucket.learners.prediction.onnx_graph",
        "fedbucket.learners.additive.onnx_scores",
        "fedbucket.learners.neural.onnx_scores",
        "fedbucket.learners.trees.onnx_scores",
    ),
    "secure": (
        "fedbucket.aggregator.verify_outcome",
        "fedbucket.aggregator.shares",
        "fedbucket.aggregator.strategies.masked",
        "fedbucket.aggregator.unmasking",
        "fedbucket.client.masking",
        "fedbucket.protocol.masking.binding",
        "fedbucket.protocol.masking.streams",
        "fedbucket.protocol.consortium.signatures",
    ),
    "report": ("fedbucket.reports", "fedbucket.reports.runs.export"),
    "docx": ("fedbucket.reports.render.word", "fedbucket.reports.render.word_figures"),
    "parquet": (
        "fedbucket.tables.formats.parquet",
        "fedbucket.tables.formats.arrow",
        "fedbucket.tables.schema.data_frames",
        "fedbucket.tables.schema.site_files",
        "fedbucket.tables.schema.site_split",
    ),
    "dask": ("fedbucket.client.dask_cluster", "fedbucket.client.dask_nanny"),
    "sklearn": ("fedbucket.ui.notebook.estimators", "fedbucket.ui.notebook.scorers"),
    "sql": (
        "fedbucket.tables.sql.columns",
        "fedbucket.tables.sql.database",
        "fedbucket.tables.sql.extract",
        "fedbucket.tables.sql.privileges",
        "fedbucket.tables.sql.session",
        "fedbucket.tables.sql.special_values",
        "fedbucket.tables.sql.statements",
    ),
    "excel": (),
    "stats-files": (),
    "client": (
        "fedbucket.client",
        "fedbucket.learners",
        "fedbucket.studies.audit",
        "fedbucket.deployment.runtime.client_side",
        "fedbucket.deployment.self_hosted.client_loop",
        "fedbucket.studies.members.member_loop",
        "fedbucket.studies.create.task",
        "fedbucket.studies.create.image_task",
        "fedbucket.studies.create.text_task",
    ),
    "local": ("fedbucket.local", "fedbucket.reports.runs", "fedbucket.learners.prediction"),
    "encoders": ("fedbucket.learners.encoder.network",),
    "console": ("fedbucket.ui.console",),
    "emulators": ("fedbucket.local.emulators",),
    "lora": (),
    "mlflow": (),
    "pandas": (),
    "tensorboard": (),
    "gcp-function": ("fedbucket.gcp_function.parent", "fedbucket.gcp_function.client"),
    "azure-function": ("fedbucket.azure_function.parent", "fedbucket.azure_function.client"),
}
FREE = sys.stdlib_module_names | CLOUDS | {"fedbucket"}  # the clouds' SDKs have rooms of their own


def role_of(module: str) -> str:
    places = [(place, role) for role, found in ROLES.items() for place in found if f"{module}.".startswith(f"{place}.")]
    return max(places, key=lambda place: len(place[0]))[1]


def installed_with(extra: str) -> set[str]:
    """The distributions that an extra declares, with those of the extras in it and of everybody."""
    found = declared("")
    for requirement in read_pyproject()[extra] if extra else ():
        if requirement.name == "fedbucket":
            found |= {name for inner in requirement.extras for name in installed_with(inner)}
        else:
            found.add(canonicalize_name(requirement.name))
    return found


def reached(module: str, modules: dict[str, set[str]]) -> set[str]:
    """All modules of ours that are imported with a module, itself among them."""
    found = set()
    new = {module}
    while new:
        found |= new
        new = {target for each in new for target in modules[each]} - found
    return found


def distribution(found: house.Import) -> str | None:
    """What is to be installed for an import of production code; None where that is nothing, or a cloud's SDK."""
    if found.path.partition("/")[0] not in PACKAGES or found.typing or found.top in FREE | HOUSE:
        return None
    return canonicalize_name(DISTRIBUTIONS.get(found.top, found.top))


def libraries() -> dict[str, set[str]]:
    """By module of ours, the distributions that it imports when it is imported."""
    found: dict[str, set[str]] = {}
    for each in imports():
        if not each.lazy and (name := distribution(each)) is not None:
            found.setdefault(module_of(ROOT / each.path), set()).add(name)
    return found


def test_every_module_starts_with_what_its_own_role_installs() -> None:
    """Also whatever it imports in its turn: `pip install .` must start the command line."""
    needed = libraries()
    modules = dict(graph())
    for copied in (
        "lora_text_task",
        "flower_task",
        "flower_numpy_task",
        "sklearn_task",
    ):  # not imported here; its user has what it needs
        del modules[f"fedbucket.studies.create.{copied}"]
    wrong = {
        module: sorted(missing)
        for module in modules
        if (
            missing := {name for each in reached(module, modules) for name in needed.get(each, ())}
            - installed_with(role_of(module))
        )
    }
    assert wrong == {}


def test_every_library_that_is_imported_later_is_installed_with_some_role() -> None:
    every = {name for role in ROLES for name in installed_with(role)}
    lazy = {name for each in imports() if each.lazy and (name := distribution(each)) is not None}
    assert {"torch", "scipy", "dp-accounting"} <= lazy
    assert lazy - {"psycopg", "psycopg2"} <= every  # a driver is imported only after it has connected


# The exceptions


def drawn_tree() -> dict[str, str]:
    """Child → parent, as drawn in the docstring of protocol/errors.py."""
    path: list[str] = []
    parents = {}
    for line in (errors.__doc__ or "").splitlines():
        match = re.match(r"    ((?:│   |    )*)(?:[├└]── )(\w+)", line)
        if match:
            depth = len(match[1]) // 4 + 1
            path = [*path[:depth], match[2]]
            parents[match[2]] = path[depth - 1]
        elif match := re.fullmatch(r"    (\w+)", line):
            path = [match[1]]
    return parents


EXCEPTIONS = [value for value in vars(errors).values() if isinstance(value, type) and issubclass(value, Exception)]


def test_the_tree_of_exceptions_is_drawn_as_it_is() -> None:
    bases = {kind.__name__: kind.__base__.__name__ for kind in EXCEPTIONS if kind.__base__ is not None}
    assert bases.pop("FedbucketError") == "Exception"
    assert drawn_tree() == bases


def test_every_exception_is_defined_in_the_tree() -> None:
    """So that what fedbucket raises on purpose can be caught as one."""
    names = {kind.__name__ for kind in EXCEPTIONS}
    strays = [
        f"{path.relative_to(ROOT)}:{node.lineno} {node.name}"
        for path in sources()
        if path.relative_to(ROOT).parts[0] in PACKAGES and path != ROOT / "fedbucket/protocol/errors.py"
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.ClassDef)
        for base in map(ast.unparse, node.bases)
        if base.endswith(("Error", "Exception")) or base.rpartition(".")[2] in names
    ]
    assert not strays


def test_no_function_escapes_ruffs_ban_on_temporary_files_and_only_commands_handle_signals():
    sources = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    handler = re.compile(r"signal\.signal\((?!.*SIG_IGN)")
    assert [path for path in sources if re.search(r"(?m)^ +(import|from) tempfile", path.read_text())] == []
    assert {path.parent.name for path in sources if handler.search(path.read_text())} == {"cli"}
