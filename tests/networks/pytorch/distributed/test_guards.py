"""The ranks of a torchrun job: refused launches and studies, timeouts, and the division of work.

A rank is one process. Each rank sums the gradients of one span, which is a range of consecutive slots. A slot is a
row's position in a batch.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import product
from threading import Event
from types import SimpleNamespace

import numpy as np
import pytest

from fedbucket.deployment.runtime.torchrun import _LOOPBACK, Launch, choose_rendezvous, find_approved_task, find_launch
from fedbucket.networks.pytorch.distributed import rank_worker
from fedbucket.networks.pytorch.distributed.rank_group import RankGroup
from fedbucket.networks.pytorch.distributed.rank_sums import divide_slots, open_round
from fedbucket.protocol.errors import ConsentRefused, RankLost, SettingsError, TaskError
from fedbucket.protocol.settings import FileFormat, read_client
from fedbucket.protocol.settings.client import DEFAULT_TABLE, Torchrun
from fedbucket.protocol.weights import layout
from fedbucket.tables.formats.sources import Source
from tests.support.patience import WAIT_TIMEOUT
from tests.support.settings import client_settings, federation_settings
from tests.support.studies.member_folders import PRIVACY, MemberFolders, run


def test_every_slot_is_in_one_span_of_whole_micro_batches():
    for slots, micro_batch, ranks in product(range(16, 700, 16), (1, 16, 48, 1024), (2, 3, 8)):
        all_slots = list(range(slots))
        spans = [all_slots[span] for span in divide_slots(0, slots, micro_batch, ranks)]
        assert [slot for span in spans for slot in span] == all_slots
        assert all(span[0] % micro_batch == 0 for span in spans if span)


def test_several_machines_need_a_trusted_network():
    launch = Launch(rank=0, size=4, local_rank=0, local_size=2)  # only two of the four ranks are on this machine
    with pytest.raises(SettingsError, match="trusted_network = true"):
        choose_rendezvous(launch, Torchrun(), {"MASTER_ADDR": "127.0.0.1"})
    # None means that the ranks meet through torchrun's own store, instead of a file.
    assert choose_rendezvous(launch, Torchrun(trusted_network=True), {}) is None


def test_rendezvous_needs_a_private_folder(tmp_path):
    """The ranks find each other through torchrun's log folder, which is derived from the error file's path."""
    launch = Launch(rank=0, size=2, local_rank=0, local_size=2)
    tmp_path.chmod(0o777)  # every user has access
    for file in ("", str(tmp_path / "attempt_0/0/error.json")):
        with pytest.raises(SettingsError, match="private log folder"):
            choose_rendezvous(launch, Torchrun(), {"TORCHELASTIC_ERROR_FILE": file})


def test_launch_needs_several_ranks_and_all_variables():
    assert find_launch({"RANK": "0", "WORLD_SIZE": "1"}) is None
    with pytest.raises(SettingsError, match="LOCAL_RANK"):
        find_launch({"RANK": "1", "WORLD_SIZE": "2"})


@pytest.mark.parametrize("command", ["run", "client run", "parent run"])
def test_commands_that_every_rank_would_repeat_are_refused(command):
    result = run(*command.split(), "any.toml", env={"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "2"})
    assert result.exit_code == 1
    assert "fedbucket client job" in result.output


def test_other_ranks_read_a_table_as_rank_0_does(tmp_path, monkeypatch):
    declared = FileFormat(reading_version=2, columns={"age": {"missing": ("999",)}})  # not in client.toml
    sources = []

    def record_source(task, source, *_, **__):
        sources.append(source)
        raise TaskError("enough is seen")

    monkeypatch.setattr(rank_worker, "training_data", record_source)
    (tmp_path / "task.py").write_text("def model(): ...\ndef data(source, split): ...\ndef loss(output, target): ...\n")
    settings = federation_settings(privacy=PRIVACY)
    worker = rank_worker.RankWorker(client_settings("alder", settings), tmp_path, None, lambda *_: "task.py", None)
    ranks = SimpleNamespace(size=2, request=lambda rank, frames: worker(frames))
    assignment = SimpleNamespace(settings=settings, model=layout.dump({"weight": np.zeros(2, np.float32)}, {}))
    with open_round(ranks, assignment, DEFAULT_TABLE, Source.of(tmp_path / "rows.sav", declared)):
        assert [source.declared for source in sources] == [declared]


def test_rank_refuses_settings_that_were_not_agreed(tmp_path):
    client = client_settings("alder", federation_settings())
    assert find_approved_task(tmp_path, client, federation_settings()) == "task.py"
    with pytest.raises(ConsentRefused):
        find_approved_task(tmp_path, client, federation_settings(rounds=9))


@pytest.mark.lengthy
def test_a_members_rank_needs_the_approval_of_exactly_this_study(tmp_path):
    members = MemberFolders(tmp_path)
    settings = members.start()
    client = read_client(members.file("alder"))
    with pytest.raises(ConsentRefused):
        find_approved_task(tmp_path, client, settings)
    members.approve("alder")
    assert find_approved_task(tmp_path, client, settings) == "table"
    other_code = settings.model_copy(update={"study": settings.study.model_copy(update={"task_sha256": "7" * 64})})
    with pytest.raises(ConsentRefused, match="no approval"):
        find_approved_task(tmp_path, client, other_code)


@pytest.mark.lengthy
def test_the_timeout_ends_a_silent_rank_but_not_an_idle_one(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", _LOOPBACK)
    is_asked = Event()
    may_reply = Event()

    def answer(frames):
        is_asked.set()
        may_reply.wait(WAIT_TIMEOUT)
        return frames

    def serve_as_rank_1():
        RankGroup(1, 2, tmp_path / "store", timeout=0.05).serve(answer)

    with ThreadPoolExecutor() as pool:
        rank_1 = pool.submit(serve_as_rank_1)
        group = RankGroup(0, 2, tmp_path / "store", timeout=WAIT_TIMEOUT)
        time.sleep(0.5)  # rank 1 is idle for ten times its timeout
        group.request(1, [np.arange(3)])
        assert is_asked.wait(WAIT_TIMEOUT)
        group._timeout = timedelta(seconds=0.05)
        with pytest.raises(RankLost, match=r"torchrun\.timeout"):
            group.read_reply(1)
        del group  # closes rank 0's connection
        may_reply.set()
        assert isinstance(rank_1.exception(WAIT_TIMEOUT), RankLost)
