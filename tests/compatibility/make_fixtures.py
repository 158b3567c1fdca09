"""Regenerate `fixtures/` from git: `python -m tests.compatibility.make_fixtures [COMMIT ...]`.

Each commit is installed into a temporary folder and run on this environment's libraries. The fixtures of a commit are:

- `finished.zip`: a finished private run;
- `interrupted.zip`, `interrupted-dp-sgd.zip`: private runs that were killed in round 1, with their ledgers;
- `masked.zip`, where the commit has tables: a table federation with secure aggregation, killed in round 1;
- `NAME-finished.zip`, `NAME-unfinished.zip`: one pair for each study in `table_studies.STUDIES`. The commits in
  `TABLE_COMMITS` get these archives instead of the archives above;
- `masked-dp-sgd.zip`, for release 0.3.0: DP-SGD with secure aggregation, killed in round 1;
- `own-loop.zip`, `estimator.zip`, for 0.4.0: a custom-loop study and a pickled estimator, from `script_studies`;
- `sampled-script.zip`, for 0.5.0: a script's study with sampled rounds, also from `script_studies`;
- `self-tuning-finished.zip`, `self-tuning-unfinished.zip`, `deleted.zip`, for 0.6.0: further studies of scripts;
- `scored-*.zip`, `absence-*.zip`, for 0.7.0: networks with a private score, and with a site that is skipped;
- `named-*.zip`, for 0.8.0: a network with agreed columns and classes, its sites' comparisons and a model's origins;
- `moments-*.zip`, for 0.10.0: a convolutional classifier that FedAvg trains with shared moments;
- `weighted-*.zip`, `pretrained-*.zip`, for 0.11.0: FedAvg's version 1, with moment weights and with the plain mean;
- `package.zip`, for the commits in `RELEASES`: the package, with which `test_mixed_versions` runs an old party;
- `surface.json`: the names in the public interface (see `surface`), and the digests of some settings files.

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
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from zipfile import ZipFile, ZipInfo

import numpy as np
import tomli_w

from tests.compatibility import table_studies
from tests.support.checkout import ROOT

FIXTURES = Path(__file__).with_name("fixtures")
TASK_COMMITS = ("2dafca3", "857a6ba")
TABLE_COMMITS = tuple(table_studies.STUDIES)
COMMITS = TASK_COMMITS + TABLE_COMMITS
RELEASES = {
    "0.2.0": "92789b4a",
    "0.3.0": "a625a72c",
    "0.4.0": "26c7432b",
    "0.5.0": "85da0f4a",
    "0.6.0": "e24ba2ce",
    "0.7.0": "af8bac87",
    "0.8.0": "40daf8ca",
    "0.9.0": "987c6d0a",
    "0.10.0": "0bbc65ba9",
    "0.11.0": "331e1eba2",
}
# Groups of archives from `script_studies`. The settings of each group's first study are stored with their digest.
SCRIPT_STUDIES = {
    RELEASES["0.4.0"]: [("own-loop", "estimator")],
    RELEASES["0.5.0"]: [("sampled-script",)],
    RELEASES["0.6.0"]: [("self-tuning-finished", "self-tuning-unfinished", "deleted")],
    RELEASES["0.7.0"]: [("scored-finished", "scored-unfinished"), ("absence-finished", "absence-unfinished")],
    RELEASES["0.8.0"]: [("named-finished", "named-unfinished")],
    RELEASES["0.10.0"]: [("moments-finished", "moments-unfinished")],
    RELEASES["0.11.0"]: [
        ("weighted-finished", "weighted-unfinished"),
        ("pretrained-finished", "pretrained-unfinished"),
    ],
}
CLIENTS = ("hospital-a", "hospital-b", "hospital-c")
ROUNDS = 3
EPSILON = 4.0

GUARANTEE = {"epsilon": EPSILON, "delta": 1e-5}
ORNSTEIN_UHLENBECK = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "clip_norm": 1.0} | GUARANTEE
DP_SGD = {"mechanism": "dp-sgd", "sampling_probability": 0.2, "clip_norm": 1.0} | GUARANTEE
# The commands whose JSON output `record_run` stores with each run.
READERS = {
    "status": ("status", "run", "--json"),
    "verify": ("verify", "run", "--json"),
    "ledger": ("privacy", "ledger", "study/clients/hospital-a.toml", "--run", "run", "--json"),
}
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
    """Return the archive with this name, such as "92789b4a/package"."""
    compressed = FIXTURES / f"{name}.zip.xz"
    if compressed.exists():
        return ZipFile(io.BytesIO(lzma.decompress(compressed.read_bytes())))
    return ZipFile(FIXTURES / f"{name}.zip")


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


def federation(privacy, clients=CLIENTS, **sections):
    """Return the content of a federation.toml."""
    return {
        "name": "study",
        "rounds": ROUNDS,
        "round": {"quorum": len(clients), "deadline": "2h"},
        "train": {"learning_rate": 0.5},
        "privacy": privacy,
        "client": [{"id": client, "examples": 60} for client in clients],
    } | sections


def settings_variants():
    """Return settings files with every mechanism, unit and strategy."""
    strategies = [{"name": name} for name in ("fedavg", "fedavgm", "median")]
    strategies += [{"name": name, "learning_rate": 0.05} for name in ("fedadam", "fedyogi", "fedadagrad")]
    strategies += [{"name": name, "byzantine": 1} for name in ("trimmed-mean", "multi-krum")]
    variants = [
        federation(ORNSTEIN_UHLENBECK, [f"site-{n}" for n in range(5)], strategy=strategy) for strategy in strategies
    ]
    variants += [
        federation(privacy) for privacy in (DP_SGD, ORNSTEIN_UHLENBECK | {"unit": "client"}, {"mechanism": "none"})
    ]
    validating = [{"id": client, "examples": 60, "validation_examples": 15} for client in CLIENTS]
    variants.append(
        federation(ORNSTEIN_UHLENBECK, metrics={"share": "noised", "noise_multiplier": 20.0}, client=validating)
    )
    return [tomli_w.dumps(variant) for variant in variants]


def write_study(old, folder, settings):
    """Create a study with the old version's `new`, and give it these settings.

    Each budget equals the study's ε, so a round that was charged twice would exceed it.
    """
    old.fedbucket(folder, "new", "study")
    study = folder / "study"
    (study / "federation.toml").write_text(tomli_w.dumps(settings))
    (study / "local.toml").write_text('test = "data/test.csv"\nbaselines = false\n')
    for table in study.glob("data/*.csv"):  # keep the header and the 60 declared examples
        table.write_text("".join(table.read_text().splitlines(keepends=True)[:61]))
    agreement = {"federation": "study", "task": "../task.py", "mechanisms": [settings["privacy"]["mechanism"]]}
    for client in CLIENTS:
        client_settings = {
            "id": client,
            "data": f"../data/{client}.csv",
            "agreement": [agreement | {"max_epsilon": EPSILON}],
            "budget": {"unit": "example", "adjacency": "add-or-remove"} | GUARANTEE,
        }
        (study / f"clients/{client}.toml").write_text(tomli_w.dumps(client_settings))


def write_masked_study(old, folder):
    """Write a table federation with secure aggregation, as a user of that version would."""
    random = np.random.default_rng(0)
    study = folder / "study"
    for client in CLIENTS:
        doses = random.integers(5, 50, 120)
        groups = random.choice(["oral", "injected"], 120)
        rows = []
        for dose, group in zip(doses, groups, strict=True):
            outcome = "ill" if dose > random.normal(28, 6) else "well"
            rows.append(f"{dose},{group},{outcome}\n")
        (folder / f"{client}.csv").write_text("dose,route,outcome\n" + "".join(rows))
    old.fedbucket(folder, "new", "study", "--from", *(f"{client}.csv" for client in CLIENTS))
    (study / "local.toml").write_text("baselines = false\n")
    add_masking(old, study)


def add_masking(old, study):
    settings = tomllib.loads((study / "federation.toml").read_text()) | {"rounds": ROUNDS, "secure_aggregation": {}}
    settings["round"]["quorum"] = len(CLIENTS)
    for entry in settings["client"]:
        # `keygen` writes the private key, and prints the public key as a line of TOML.
        entry |= tomllib.loads(old.fedbucket(study, "keygen", f"clients/{entry['id']}.key"))
        path = study / f"clients/{entry['id']}.toml"
        client_settings = tomllib.loads(path.read_text())
        client_settings["agreement"][0]["key"] = f"{entry['id']}.key"
        path.write_text(tomli_w.dumps(client_settings))
    (study / "federation.toml").write_text(tomli_w.dumps(settings))


def record_run(old, folder, archive, interrupted):
    """Pin the settings, run the study, and archive the folder with the JSON that the version prints about it."""
    (digest,) = old.digests([(folder / "study/federation.toml").read_text()])
    for path in folder.glob("study/clients/*.toml"):
        client_settings = tomllib.loads(path.read_text())
        client_settings["agreement"][0]["settings_sha256"] = digest
        path.write_text(tomli_w.dumps(client_settings))
    old.fedbucket(folder, "run", "study/federation.toml", "--out", "run", interrupted=interrupted)
    printed = {name: json.loads(old.fedbucket(folder, *words)) for name, words in READERS.items()}
    (folder / "printed.json").write_text(json.dumps(printed, indent=1))
    write_archive(old, folder, archive)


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


def make_fixtures(commit, folder):
    old = Version(commit, folder)
    out = FIXTURES / commit
    out.mkdir(parents=True, exist_ok=True)
    surface = json.loads(old.python(folder, Path(__file__).with_name("surface.py"), old.source))
    texts = settings_variants()
    if commit in TABLE_COMMITS:
        for name, state in product(table_studies.STUDIES[commit], ("finished", "unfinished")):
            texts.append(record_table_study(old, folder / f"{name}-{state}", name, state, out))
    else:
        record_task_runs(old, folder, out, has_masking="fedbucket/keygen" in surface["commands"])
    if commit == RELEASES["0.3.0"]:
        record_masked_dp_sgd(old, folder / "masked-dp-sgd", out)
        texts.append(build_prompted_settings())
    for names in SCRIPT_STUDIES.get(commit, ()):
        record_script_studies(old, folder, out, names)
        texts.append((folder / names[0] / "study/federation.toml").read_text())
    if commit in RELEASES.values():
        write_package(old, out / "package.zip")
    surface["digests"] = dict(zip(old.digests(texts), texts, strict=True))
    (out / "surface.json").write_text(json.dumps(surface, indent=1) + "\n")


def record_masked_dp_sgd(old, folder, out):
    folder.mkdir()
    write_study(old, folder, federation(DP_SGD))
    add_masking(old, folder / "study")
    record_run(old, folder, out / "masked-dp-sgd.zip", interrupted=True)


def record_script_studies(old, folder, out, names):
    for name in names:
        (folder / name).mkdir()
        old.python(folder / name, Path(__file__).with_name("script_studies.py"), name)
        write_archive(old, folder / name, out / f"{name}.zip")


def build_prompted_settings():
    """Return the settings of a text study whose encoder has a prompt."""
    with open_fixture("92789b4a/encoder-finished") as content:
        settings = tomllib.loads(content.read("study/federation.toml").decode())
    settings["table"]["encoder"]["prefix"] = "query: "
    return tomli_w.dumps(settings)


def record_task_runs(old, folder, out, has_masking):
    studies = {
        "finished": federation(ORNSTEIN_UHLENBECK, strategy={"name": "fedadam", "learning_rate": 0.05}),
        "interrupted": federation(ORNSTEIN_UHLENBECK, strategy={"name": "fedavgm"}),
        "interrupted-dp-sgd": federation(DP_SGD),
    }
    for name, settings in studies.items():
        (folder / name).mkdir()
        write_study(old, folder / name, settings)
        record_run(old, folder / name, out / f"{name}.zip", interrupted=name != "finished")
    if has_masking:
        (folder / "masked").mkdir()
        write_masked_study(old, folder / "masked")
        record_run(old, folder / "masked", out / "masked.zip", interrupted=True)


if __name__ == "__main__":
    for commit in sys.argv[1:] or COMMITS:
        with tempfile.TemporaryDirectory() as temporary:
            make_fixtures(commit, Path(temporary).resolve())
