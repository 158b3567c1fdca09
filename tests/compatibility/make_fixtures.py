"""Record the newest release in `fixtures/`, from git: `python -m tests.compatibility.make_fixtures`.

The release is installed into a temporary folder and run on this environment's libraries. Its fixtures are:

- `NAME-finished.zip`, `NAME-unfinished.zip`: one pair for each study in `table_studies.NEWEST_STUDIES`;
- `package.zip`: the package, with which `test_mixed_versions` runs an old party;
- `surface.json`: drafts of every kind from its `new`, each under its digest.

The fixtures of earlier commits are stored data, and are not recorded again. `table_studies.STUDIES` lists their table
studies, and the version of this file that added a fixture shows how it was made.

Archives are compressed as a whole (`.zip.xz`), since they hold many similar files. Older ones are plain zip files.
Data and keys are made up. Noise and keys come from the operating system, so the bytes differ each time.
"""

import io
import json
import lzma
import os
import re
import signal
import subprocess
import sys
import tempfile
import tomllib
from contextlib import chdir, contextmanager
from itertools import product
from pathlib import Path
from zipfile import ZipFile, ZipInfo

from tests.compatibility import table_studies
from tests.support.checkout import ROOT

FIXTURES = Path(__file__).with_name("fixtures")
TASK_COMMITS = ("2dafca3", "857a6ba")
TABLE_COMMITS = tuple(table_studies.STUDIES)
RELEASE = "0.13.0"
RELEASE_COMMIT = "fc6903282"
COMMITS = (*TASK_COMMITS, *TABLE_COMMITS, RELEASE_COMMIT)
# The runs of `TASK_COMMITS` have these clients, rounds and ε.
CLIENTS = ("hospital-a", "hospital-b", "hospital-c")
ROUNDS = 3
EPSILON = 4.0

# The commands whose JSON output is stored with each of those runs.
READERS = {
    "status": ("status", "run", "--json"),
    "verify": ("verify", "run", "--json"),
    "ledger": ("privacy", "ledger", "study/clients/hospital-a.toml", "--run", "run", "--json"),
}
_FILES = ("--from", "a.csv", "b.csv", "c.csv")
_OUTCOME = ("--target", "outcome", *_FILES)
# The options of `new` for further drafts, of which only the settings are recorded.
DRAFTS = (
    (),
    ("--no-privacy",),
    ("--epsilon", "4", "--mechanism", "dp-sgd"),
    ("--epsilon", "4", "--protect", "client"),
    ("--no-privacy", "--no-secure-aggregation"),
    *(("--template", name, "--no-privacy") for name in ("image", "text", "lora-text", "sklearn")),
    *(("--template", name, "--epsilon", "4") for name in ("image", "text", "lora-text")),
    _OUTCOME,
    (*_OUTCOME, "--no-privacy"),
    ("--target", "days", *_FILES),
    ("--target", "days", "--link", "log", "--exposure", "dose", *_FILES),
    ("--target", "outcome", "--from", "classes.csv", "--sites", "3"),
    *((*_OUTCOME, "--model", model, *privacy) for model in ("mlp", "logistic") for privacy in ((), ("--no-privacy",))),
    (*_OUTCOME, "--model", "trees", "--no-privacy"),
    _FILES,  # statistics
    (*_FILES, "--no-privacy"),
    *(
        (*table_studies.MODELS[name][0], *_FILES)
        for name in ("glm-linear", "glm-per-site-exact", "survival", "validation-exact", "validation-ranged")
    ),
)
# Runs in every Python process of an interrupted run, and kills them all just before a round is closed.
# A file store creates an object by linking it into place, so the hook watches the targets of `os.link`.
KILL_SWITCH = """
import os, signal, sys

def kill(event, arguments):
    if event == "os.link" and str(arguments[1]).endswith(os.environ["KILL_AT"]):
        os.killpg(0, signal.SIGKILL)

sys.addaudithook(kill)
"""


def open_fixture(name):
    """Return the archive with this name, such as "92789b4a/glm-finished"."""
    compressed = FIXTURES / f"{name}.zip.xz"
    if compressed.exists():
        return ZipFile(io.BytesIO(lzma.decompress(compressed.read_bytes())))
    return ZipFile(FIXTURES / f"{name}.zip")


def unpack_study(name):
    """Unpack a table study's archive into the working directory, and return what its version printed about it."""
    with open_fixture(name) as content:
        content.extractall()
    for path in [*Path().glob("*/private"), *Path().glob("*/private/**/*")]:
        path.chmod(0o700 if path.is_dir() else 0o600)
    table_studies.relocate_members(table_studies.HERE, Path.cwd().as_uri())
    return json.loads(Path("printed.json").read_text())


def extract_release(folder):
    """Unpack the newest release's package into `folder`, and return that folder."""
    with open_fixture(f"{RELEASE_COMMIT}/package") as content:
        content.extractall(folder)
    return folder


@contextmanager
def create_archive(path):
    """Yield a zip file to fill, and then write it as `.zip.xz`, replacing any plain zip file at `path`."""
    buffer = io.BytesIO()
    with ZipFile(buffer, "w") as content:
        yield content
    path.with_suffix(".zip.xz").write_bytes(lzma.compress(buffer.getvalue()))
    path.unlink(missing_ok=True)


class Version:
    """One commit, installed below `folder`. The functions in this module take it as the argument `old`."""

    def __init__(self, commit, folder):
        self.folder = folder
        self.source = folder / "source"
        self.site_packages = folder / "site"
        self.source.mkdir()
        archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
        subprocess.run(["tar", "-x"], cwd=self.source, input=archive, check=True)
        pip = [
            sys.executable,
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--target",
            self.site_packages,
            self.source,
        ]
        subprocess.run(pip, check=True)
        # Python runs sitecustomize.py at start-up if its folder is on PYTHONPATH.
        (folder / "kill").mkdir()
        (folder / "kill/sitecustomize.py").write_text(KILL_SWITCH)
        imported = self.python(folder, "-c", "import fedbucket; print(fedbucket.__file__)")
        assert Path(imported.strip()).is_relative_to(self.site_packages), imported

    def python(self, cwd, *arguments, interrupted=False, killed_in_round=1):
        """Run Python with this version importable, and return its standard output.

        If `interrupted` is set, the process is killed just before it closes round `killed_in_round`.
        """
        path = [self.site_packages, self.folder / "kill"] if interrupted else [self.site_packages]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path)), "OMP_NUM_THREADS": "1"}
        environment["KILL_AT"] = f"rounds/{killed_in_round:06d}/cohort.json"
        command = [sys.executable, *arguments]
        # KILL_SWITCH kills its whole process group. The new session keeps this process out of that group.
        process = subprocess.run(
            command, cwd=cwd, env=environment, capture_output=True, text=True, start_new_session=True
        )
        expected_status = -signal.SIGKILL if interrupted else 0
        assert process.returncode == expected_status, f"{arguments}: {process.stdout}{process.stderr}"
        return process.stdout

    def fedbucket(self, cwd, *arguments, interrupted=False):
        return self.python(cwd, self.site_packages / "bin/fedbucket", *arguments, interrupted=interrupted)

    def digests(self, texts):
        """Return the digest of each settings text, from one process."""
        for number, text in enumerate(texts):
            (self.folder / f"{number}.toml").write_text(text)
        entry = tomllib.loads((self.source / "pyproject.toml").read_text())["project"]["scripts"]["fedbucket"]
        code = f"""
import pkgutil
from click.testing import CliRunner
for number in range({len(texts)}):
    result = CliRunner().invoke(pkgutil.resolve_name({entry!r}), ["settings", f"{{number}}.toml"])
    assert result.exit_code == 0, result.output
    print(result.output.split()[-1])
"""
        digests = self.python(self.folder, "-c", code).split()
        assert all(re.fullmatch("[0-9a-f]{64}", digest) for digest in digests), digests
        return digests


def write_archive(old, folder, archive):
    with create_archive(archive) as content:
        for path in sorted(folder.rglob("*")):
            name = path.relative_to(folder)
            is_hidden = any(part.startswith(".") for part in name.parts)
            disposable = path.suffix in (".html", ".pyc") or is_hidden
            if path.is_file() and not disposable:
                assert str(old.folder).encode() not in path.read_bytes(), f"{name} holds a path of this machine"
                content.writestr(ZipInfo(name.as_posix()), path.read_bytes())


def record_table_study(old, folder, name, state, out):
    """Write one of `table_studies.STUDIES`, archive it, and return the text of its settings."""
    folder.mkdir()
    if name == "encoder":
        from tests.support.learners.tiny_encoders import save_encoder  # it needs transformers

        save_encoder(folder / "encoder", "text")
    killed_in_round = table_studies.KILLED_IN_ROUND.get(name, 0)  # unused for a consortium, which stops by itself
    interrupted = state == "unfinished" and name not in table_studies.CONSORTIUMS
    script = table_studies.__file__
    old.python(folder, script, "write", name, state, interrupted=interrupted, killed_in_round=killed_in_round)
    old.python(folder, script, "record", name, state)
    write_archive(old, folder, out / f"{name}-{state}.zip")
    return (folder / "study/federation.toml").read_text()


def write_package(old, archive):
    with create_archive(archive) as content:
        for path in sorted((old.site_packages / "fedbucket").rglob("*")):
            if path.is_file() and path.suffix not in (".pyc", ".tf"):
                content.writestr(ZipInfo(path.relative_to(old.site_packages).as_posix()), path.read_bytes())


def write_drafts(old, folder):
    """Return the text of each of `DRAFTS`."""
    folder.mkdir()
    with chdir(folder):
        table_studies.write_tables()
    (folder / "score.toml").write_text(table_studies.SCORE)
    (folder / "classes.csv").write_text(re.sub(r"(?m)^(4\d,.*,)ill$", r"\1critical", (folder / "a.csv").read_text()))
    for number, options in enumerate(DRAFTS):
        old.fedbucket(folder, "new", f"study-{number}", *map(str, options))
    return [(folder / f"study-{number}/federation.toml").read_text() for number in range(len(DRAFTS))]


def make_fixtures(folder):
    old = Version(RELEASE_COMMIT, folder)
    out = FIXTURES / RELEASE_COMMIT
    out.mkdir(parents=True, exist_ok=True)
    write_package(old, out / "package.zip")
    texts = write_drafts(old, folder / "drafts")
    for name, state in product(table_studies.NEWEST_STUDIES, ("finished", "unfinished")):
        texts.append(record_table_study(old, folder / f"{name}-{state}", name, state, out))
    digests = dict(zip(old.digests(texts), texts, strict=True))
    (out / "surface.json").write_text(json.dumps({"digests": digests}, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        make_fixtures(Path(temporary).resolve())
