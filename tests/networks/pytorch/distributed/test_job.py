"""`fedbucket client job` under a real torchrun. One launch serves all studies, and restarts once after rank 1 dies.

The tests read the job's log, and the records that observed_job.py writes and describes.
"""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.networks.tasks.score_vectors import weigh_scores
from fedbucket.protocol import keys
from fedbucket.protocol.centres import CentredLayer, Centres
from fedbucket.protocol.clipping import HISTOGRAM, STATISTICS, Clipping
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.scoring import COUNT
from fedbucket.protocol.stores import ANY_SIZE, exists
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from tests.support.federations.tuned import TUNED
from tests.support.neural.tasks import assignment, trainer
from tests.support.patience import WAIT_TIMEOUT
from tests.support.settings import federation_settings
from tests.support.studies.member_folders import PRIVACY, TABLE, MemberFolders

pytestmark = pytest.mark.lengthy

TASK = """
import os, torch
from torch import nn
from torch.utils.data import TensorDataset

random = torch.Generator().manual_seed(0)
X, Y = torch.randn(301, 4, generator=random), torch.randint(3, (301,), generator=random)

def model():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))

def data(source, split):
    return rows() if split == "train" else None

def rows():
    return TensorDataset(X, Y)
"""
# Each of the following snippets is appended to TASK, to override parts of it.
LAZY = "def rows(): return list(zip(X, Y))\n"
# Each example is a person with one to three rows.
PERSONS = """
def rows(): return [(X[i : i + 1 + i % 3], Y[i : i + 1 + i % 3]) for i in range(290)]
def collate(persons): return tuple(map(torch.cat, zip(*persons)))
"""
# Branching on a value forces the general path, which computes one example at a time. The value 777 marks a bad row.
GENERAL = """
X[200:240, 0] = 777
class Branching(nn.Linear):
    def forward(self, x):
        if x[0, 0].item() == 777:
            raise ValueError("a bad row")
        return super().forward(x)
def model(): return Branching(4, 3)
"""
RAW = "import fedbucket\ndef model(): return nn.Sequential(fedbucket.Standardize(4), nn.Linear(4, 3))\n"
SPECTRAL = "def model(): return nn.utils.parametrizations.spectral_norm(nn.Linear(4, 3))\n"
# Each rank pairs the labels with different inputs.
OTHER_ROWS = "def rows(): return TensorDataset(X.roll(int(os.environ['RANK']), 0), Y)\n"
# In its first launch, rank 1 kills itself in the middle of the gradient sum. About 300 rows are loaded beforehand, for
# the data's digest, so load 380 is about 80 rows into the rank's half of the sum.
DYING = """
import random as python_random
loads = []
class Rows(list):
    generator = python_random.Random()
    def __getitem__(self, index):
        loads.append(index)
        if len(loads) > 380 and (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == ("1", "0"):
            os.kill(os.getpid(), 9)
        inputs, label = super().__getitem__(index)
        return inputs + 1e-7 * self.generator.random(), label  # the round resumes only if the digest fixes these draws
def rows(): return Rows(zip(X, Y))
"""
# The rows are augmented by a generator of their own, with a public seed. Each draw is recorded.
AUGMENTED = """
import numpy as np
class Rows(list):
    generator = np.random.RandomState(0)
    def __getitem__(self, index):
        with open(f"draws-{os.environ['RANK']}.txt", "a") as file:
            print(draw := self.generator.random(), file=file)
        inputs, label = super().__getitem__(index)
        return inputs + draw, label
def rows(): return Rows(zip(X, Y))
"""
ONE_STEP = PRIVACY | {"epsilon": 1.0}
DP_SGD = ONE_STEP | {"mechanism": "dp-sgd", "sampling_probability": 0.5}
FEDERATIONS = {
    "stacked": ("", ONE_STEP),
    "lazy": (LAZY, ONE_STEP),
    "persons": (PERSONS, ONE_STEP),
    "general": (GENERAL, ONE_STEP),
    "histogram": (GENERAL, ONE_STEP),
    "tuned-step": ("", ONE_STEP),
    "scales": (RAW, ONE_STEP),
    "centred": (GENERAL, ONE_STEP),
    "scored": ("def data(source, split): return rows()\n", ONE_STEP),
    "sgd-spectral": (SPECTRAL, DP_SGD),
    "augmented": (AUGMENTED, ONE_STEP),
    "fedavg": ("", {"mechanism": "none"}),
    "other-rows": (OTHER_ROWS, ONE_STEP),
    "dying": (DYING, ONE_STEP),
    "sgd-lazy": (LAZY, DP_SGD),  # starts after rank 1 has died
}
CENTRES = Centres(layers=(CentredLayer(name="", centre=(1.0, 2.0, 0.0, -1.0), radius=3.0),))
TUNED_ROUNDS = {
    "histogram": HISTOGRAM,
    "tuned-step": Clipping(1.5, "step"),
    "scales": Clipping(1.0, "scales"),
    "centred": Clipping(1.5, "step", CENTRES),
}
# The studies whose sums both ranks share. "grove" is the consortium's name.
DIVIDED = [
    "stacked",
    "lazy",
    "persons",
    "general",
    "sgd-spectral",
    "sgd-lazy",
    "grove.task",
    "grove.mlp",
    *TUNED_ROUNDS,
]
AGREEMENT = """[[agreement]]
federation = "{settings.name}"
task = "{settings.name}.py"
parent = "{parent}"
settings_sha256 = "{settings.sha256}"
mechanisms = ["{settings.privacy.mechanism}"]
max_epsilon = 1.0
"""


def start_studies(members):
    """Start three studies in the consortium, with the approval of the site alder."""
    task = members.root / "alder/tasks/own.py"
    task.parent.mkdir()
    task.write_text(TASK)
    members.start("task", {"task_sha256": sha256(task.read_bytes())}, task=task, table=None, privacy=ONE_STEP)
    members.start("mlp", table=TABLE | {"model": "mlp", "holdout": "divided"}, privacy=ONE_STEP)
    members.start("additive", privacy=ONE_STEP)
    for study in ("task", "mlp", "additive"):
        approved = members.approve("alder", study)
        assert approved.exit_code == 0, approved.output
    members.sweep("alder")
    parent_rounds.sweep(parent_rounds.Parent(members.bucket, None, time_limit=540), "timer")


def start_federation(members, name):
    """Start a study outside the consortium, and return the agreement for the site's client.toml."""
    code, privacy = FEDERATIONS[name]
    task = members.root / "alder" / f"{name}.py"
    task.write_text(TASK + code)
    roster = [{"id": "alder", "examples": 301}]
    method = {"rounds": 8, "strategy": TUNED | {"tuning_version": 2}} if name in TUNED_ROUNDS else {"rounds": 1}
    if name == "scored":
        method = {"rounds": 6, "strategy": TUNED, "metrics": {"private_score": True}}
    if name == "fedavg":  # beside this larger site, alder plans 25 steps instead of its own 10
        roster.append({"id": "birch", "examples": 1280})
        method["train"] = {"optimizer": "adamw", "batch_size": 32, "moment_weights": True, "fedavg_version": 3}
    settings = federation_settings(quorum=1, name=name, privacy=privacy, client=roster, **method)
    model = first_model(task, settings)
    if name in TUNED_ROUNDS:
        model = layout.dump(layout.load(model), layout.layout_of(model).metadata | TUNED_ROUNDS[name].to_metadata())
    if name == "scored":  # presents the first round as a scoring round
        model = layout.dump(layout.load(model), layout.layout_of(model).metadata | {"round": "2"})
    parent_rounds.start(members.bucket, settings, model)
    return AGREEMENT.format(settings=settings, parent=members.bucket.url)


class OneMember(MemberFolders):
    """A consortium in which only the site alder polls."""

    def sweep(self, client):
        if client == "alder":
            super().sweep(client)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    members = OneMember(tmp_path_factory.mktemp("ranks"), ["alder"], budget=20.0)
    start_studies(members)
    agreements = "".join(start_federation(members, name) for name in FEDERATIONS)
    environment = os.environ | {
        "FEDBUCKET_CLIENT": "micro_batch = 16\n" + members.file("alder").read_text() + agreements,
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # with the file store below, torchrun opens no port
        "GLOO_SOCKET_IFNAME": "no-such-interface",  # must be replaced by loopback
        "TMPDIR": str(members.root),
    }
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--max-restarts=1"]
    command += ["--rdzv-backend=c10d", "--rdzv-conf=store_type=file", "--local-addr=127.0.0.1"]
    command += [Path(__file__).with_name("observed_job.py")]
    folder = members.root / "alder"
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            log, _ = process.communicate(timeout=WAIT_TIMEOUT)
        finally:
            process.terminate()
    (folder / "job.log").write_text(log)
    # The job fails because of the study "other-rows". Its last log entry lists the failures.
    assert process.returncode == 1, log
    last_entry = json.loads(log.splitlines()[-1])
    (failure,) = last_entry["message"].split("; ")  # all other studies have recovered
    assert "other-rows: round 1 has failed" in failure
    lines = (folder / "observed.jsonl").read_text().splitlines()
    observed = [json.loads(line) for line in lines]
    return SimpleNamespace(members=members, log=log, observed=observed)


def select(job, **fields):
    """Return the observed records whose fields have these values. There must be at least one."""
    selected = [record for record in job.observed if fields.items() <= record.items()]
    assert selected, job.log
    return selected


@pytest.mark.parametrize("study", DIVIDED)
def test_two_ranks_give_the_sum_of_one_process(job, study):
    sums = select(job, kind="sum", study=study)
    assert max(record["error"] for record in sums) < 1e-13
    # Rank 0 does about half of the work. A span is a part of a sum that one rank computes.
    spans_of_rank_0 = select(job, kind="span", study=study)  # the records of rank 1 name no study
    mean_share_per_sum = sum(span["share"] for span in spans_of_rank_0) / len(sums)
    assert 0.4 < mean_share_per_sum < 0.6


def test_examples_that_fail_are_counted_over_all_ranks(job):
    # GENERAL has 40 bad rows. The two counts are those of the divided sum and of a single process.
    assert select(job, kind="sum", study="general")[0]["non_finite"] == [40, 40]
    assert "40 of 301 examples count as 0" in job.log


def test_a_dead_rank_is_an_error_and_the_round_resumes_at_once(job):
    assert "RankLost: rank 1 has ended" in job.log
    assert "round 1 of dying resumes from checkpoint" in job.log
    # This study started after rank 1 had died, so its first attempt also saved a checkpoint and failed.
    assert "round 1 of sgd-lazy resumes from checkpoint" in job.log
    (resumed,) = select(job, kind="sum", study="dying")
    assert resumed["error"] < 1e-5  # the checkpoint orders the rows differently, which changes rounding errors


def test_fedavg_gives_the_update_of_one_process(job):
    bucket = job.members.bucket
    settings = read_settings(bucket, "fedavg")
    task = load_task(job.members.root / "alder/fedavg.py")
    model = bucket.read(str(keys.Model("fedavg", 0)), limit=ANY_SIZE)
    expected = trainer(task, settings)(assignment(settings, model))
    uploaded = layout.load(bucket.read(str(keys.Answer("fedavg", "alder", 0)), limit=ANY_SIZE))
    np.testing.assert_allclose(uploaded["0.weight"], expected.weights["0.weight"], atol=1e-4)


def test_rounds_are_charged_once_and_only_rank_0_opens_buckets(job):
    answered = [*DIVIDED, "dying", "scored", "augmented", "grove.additive"]
    charges = Ledger(job.members.member("alder").state, "data").chain().charges.values()
    assert Counter(charge.federation for charge in charges) == Counter(answered)
    for name in answered:
        assert exists(job.members.bucket, str(keys.Answer(name, "alder", 0)))
    assert {record["rank"] for record in select(job, kind="bucket")} == {0}


def test_a_scoring_round_counts_each_example_once(job):
    update = layout.load(job.members.bucket.read(str(keys.Answer("scored", "alder", 0))))
    rate = read_settings(job.members.bucket, "scored").train.learning_rate
    assert update[STATISTICS][COUNT] / rate / weigh_scores(0) == pytest.approx(1, abs=0.3)


def test_ranks_with_other_rows_send_nothing(job):
    assert "ranks 0 and 1 differ in their rows" in job.log
    assert not exists(job.members.bucket, str(keys.Answer("other-rows", "alder", 0)))


def test_undistributed_training_is_reported(job):
    assert "grove.additive: rank 0 computes this study alone" in job.log


def test_no_rank_or_round_repeats_the_random_numbers_of_dropout(job):
    draws = [tuple(record["draw"]) for record in select(job, kind="span")]
    assert len(set(draws)) == len(draws)


def test_ranks_hash_rows_alike_and_then_augment_them_secretly(job):
    first, second = [(job.members.root / f"alder/draws-{rank}.txt").read_text().split() for rank in (0, 1)]
    assert len(set(first) & set(second)) >= 301  # the draws for the digest
    in_sums = first[-100:] + second[-100:]
    assert len(set(in_sums)) == 200
    assert not set(map(float, in_sums)) & set(np.random.RandomState(0).random(5000))


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_gloo_listens_on_loopback_and_torchrun_nowhere(job):
    listeners = select(job, kind="listeners")[0]
    assert set(listeners["own"]) == {"0100007F"}  # 127.0.0.1, as /proc writes it
    assert listeners["torchrun"] == []


# Rank 1 sends SIGHUP to torchrun, its parent process.
HANGING_UP = """
import signal, time
loads = []
class Rows(list):
    def __getitem__(self, index):
        loads.append(index)  # as in DYING: this load is in the middle of the sum
        if len(loads) == 380 and os.environ["RANK"] == "1":
            os.kill(os.getppid(), signal.SIGHUP)
            time.sleep(2)  # until torchrun has passed it on
        return super().__getitem__(index)
def rows(): return Rows(zip(X, Y))
"""


@pytest.mark.slow
def test_a_hangup_of_torchrun_pauses_the_round_at_a_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setitem(FEDERATIONS, "hangup", (HANGING_UP, ONE_STEP))
    members = OneMember(tmp_path, ["alder"], budget=20.0)
    settings = "micro_batch = 16\n" + members.file("alder").read_text() + start_federation(members, "hangup")
    variables = {"FEDBUCKET_CLIENT": settings, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "TMPDIR": str(tmp_path)}
    command = ["nohup", sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d"]
    command += ["--rdzv-conf=store_type=file", "--local-addr=127.0.0.1", "-m", "fedbucket", "client", "job"]
    folder = members.root / "alder"
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, timeout=WAIT_TIMEOUT)
    assert b'"outcome": "paused"' in done.stdout
    assert b"RankLost" not in done.stdout
