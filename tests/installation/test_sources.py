"""The wheel, the sdist and a git URL install the same package, and each builds function zips that run on their own."""

import subprocess
import sys
import tarfile
from functools import cache
from zipfile import ZipFile

import pytest

from tests.installation.environments import install_into
from tests.support.checkout import ROOT, copy_checkout

pytestmark = pytest.mark.slow

NO_EXTRAS = ""
TOP_LEVEL = ("aggregator", "gcp_function", "azure_function")  # installed below fedbucket/


def sdist(folder):
    source = copy_checkout(folder / "source")
    build = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, folder], cwd=source, check=True, capture_output=True)
    (archive,) = folder.glob("*.tar.gz")
    return str(archive)


def git_url(folder, links=True):
    """Commit a copy of the checkout, and return its URL for pip. As in a real clone, ignored files are absent."""
    source = copy_checkout(folder / "source")
    if not links:
        # Without support for symbolic links, as on Windows, git writes a text file that contains the target's path.
        for link in [path for path in source.rglob("*") if path.is_symlink()]:
            target = link.readlink()
            link.unlink()
            link.write_text(str(target))
    author = ("-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
    for command in (("init",), ("add", "--all"), (*author, "commit", "--message", "copy")):
        subprocess.run(["git", *command], cwd=source, check=True, capture_output=True)
    return f"git+{source.as_uri()}"


SOURCES = {"sdist": sdist, "git": git_url, "git without links": lambda folder: git_url(folder, links=False)}


def files_below(folder):
    paths = (path for path in folder.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def package_of(installed):
    (folder,) = installed.environment.glob("lib/python*/site-packages/fedbucket")
    return files_below(folder)


def read_metadata(installed):
    (file,) = installed.environment.glob("lib/python*/site-packages/fedbucket-*.dist-info/METADATA")
    return file.read_text(encoding="utf-8")


@cache
def function_zips(installed):
    (installed.folder / "task.py").write_bytes((ROOT / "examples/digits/task.py").read_bytes())
    for cloud in ("gcp", "azure"):
        installed.fedbucket("package", cloud, "--out", "zips", "--task", "task.py")
    return files_below(installed.folder / "zips")


@pytest.mark.usual_installation
def test_the_wheel_holds_every_file_of_the_packages(install):
    expected = set(files_below(ROOT / "fedbucket"))
    for name in TOP_LEVEL:
        expected |= {f"{name}/{file}" for file in files_below(ROOT / name)}
    for pattern in ("examples/*/main.tf", "modules/*/*.tf", "modules/*/*.sh"):
        for file in (ROOT / "infra").glob(pattern):
            expected.add(f"deployment/cloud/terraform/{file.relative_to(ROOT / 'infra')}")
    required = {file for file in expected if not file.endswith(".md")}
    packaged = set(package_of(install(NO_EXTRAS)))
    assert required - packaged == set()


@pytest.mark.parametrize("source", SOURCES)
def test_every_source_installs_the_same_files(source, install, tmp_path):
    from_wheel = install(NO_EXTRAS)
    installed = install_into(tmp_path, SOURCES[source](tmp_path), libraries_of=from_wheel)
    assert read_metadata(installed) == read_metadata(from_wheel)
    assert package_of(installed) == package_of(from_wheel)
    assert function_zips(installed) == function_zips(from_wheel)


@pytest.mark.parametrize("cloud", ["gcp", "azure"])
@pytest.mark.parametrize("side", ["parent", "client"])
@pytest.mark.usual_installation
def test_function_zip_is_self_contained(cloud, side, install, tmp_path):
    """The libraries come from the test environment. `python -S` hides that environment's editable fedbucket."""
    function_zips(install(NO_EXTRAS))  # builds the zips in the folder zips/
    with ZipFile(install(NO_EXTRAS).folder / f"zips/{cloud}-{side}.zip") as content:
        content.extractall(tmp_path)
    libraries = [path for path in sys.path if path.endswith("site-packages")]
    if side == "parent":
        handlers = "fedbucket.aggregator.rounds"
    else:
        handlers = "fedbucket.deployment.runtime.client_side"
    entry = "main" if cloud == "gcp" else "function_app"
    code = f"import sys; sys.path += {libraries!r}; import {entry}, {handlers} as handlers; print(handlers.__file__)"
    variables = {"FEDBUCKET_QUEUE": "objects", "FEDBUCKET_TIMER": "0 */5 * * * *"}
    process = subprocess.run(
        [sys.executable, "-S", "-c", code], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert process.returncode == 0, process.stderr
    assert process.stdout.startswith(str(tmp_path.resolve()))


def test_the_sdist_has_the_changelog_and_no_test(tmp_path):
    with tarfile.open(sdist(tmp_path)) as archive:
        top_level = {name.split("/")[1] for name in archive.getnames() if "/" in name}
    assert "CHANGELOG.md" in top_level
    assert "tests" not in top_level


@pytest.mark.usual_installation
def test_one_installation_covers_the_next_step(install):
    base = install(NO_EXTRAS)
    (base.folder / "all.csv").write_text("age,died\n" + "".join(f"{20 + row % 61},{row % 2}\n" for row in range(900)))
    assert "fedbucket[local]" in base.fedbucket("new", "private", fails=True)
    assert "fedbucket[tables]" in base.fedbucket("new", "table", "--sites", "3", "--from", "all.csv", fails=True)
    base.fedbucket("new", "unmasked", "--no-privacy", "--no-secure-aggregation")
    assert "fedbucket[emulators,local]" in base.fedbucket("emulate", "unmasked/federation.toml", fails=True)


@pytest.mark.usual_installation
def test_error_names_the_emulators_extra(install):
    base = install(NO_EXTRAS)
    base.fedbucket("new", "emulated", "--no-privacy", "--no-secure-aggregation")
    assert "fedbucket[emulators]" in base.fedbucket("run", "emulated/federation.toml", "--emulators", fails=True)
