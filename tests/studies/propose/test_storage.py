"""The forecast of a study's storage, and its note in `start` and in the review."""

import numpy as np
import pytest

from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.storage import (
    forecast_storage,
    note_azure_memory,
    note_large_storage,
    warn_of_staged_blocks,
)
from tests.support.federations.connected import Federation, create, run_successfully
from tests.support.neural.linear import PROTECTED, answer
from tests.support.neural.tasks import study
from tests.support.settings import federation_settings
from tests.support.studies.member_folders import MemberFolders

WIDTH = 200_000
INITIAL = {"weight": np.zeros((1, WIDTH), np.float32)}
ROWS = (np.ones((2, WIDTH), np.float32), np.ones((2, 1), np.float32))


def measure(store):
    return sum(info.size for info in store.list(""))


def shorten(text):
    return text.replace("rounds = 20", "rounds = 2")


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    "options",
    [
        pytest.param((), id="open"),
        pytest.param(("--secure-aggregation",), id="masked"),
        pytest.param(PROTECTED, id="private", marks=pytest.mark.slow),
        pytest.param((*PROTECTED, "--rounds", 20), id="self-tuned"),
    ],
)
def test_forecast_matches_the_buckets_before_and_after_pruning(tmp_path, options):
    federation = Federation(tmp_path, *options, initial=INITIAL, edit=shorten)
    forecast = forecast_storage(federation.settings, layout.layout_of(layout.dump(INITIAL, {})))
    for _ in range(2):
        if federation.settings.uses_dp:
            federation.answer_round(lambda _, round_: answer(round_, "train", ROWS))
        else:
            federation.finish_round()
    state = federation.connect().state
    assert measure(federation.bucket) == pytest.approx(forecast.lasting + forecast.all_updates, rel=0.03)
    assert measure(state) == pytest.approx(forecast.site_uploads, rel=0.03)

    run_successfully("prune", federation.bucket.url, "--study", "loop", "--before", 2, "--yes")
    run_successfully("client", "prune", federation.file(), "--yes")
    assert measure(federation.bucket) == pytest.approx(forecast.lasting, rel=0.03)
    assert measure(state) == pytest.approx(forecast.update, rel=0.03)


def test_start_states_large_storage(tmp_path):
    output = Federation(tmp_path, "--rounds", 2000, initial=INITIAL).start_output
    assert "6.40 GB at the coordinator" in output
    assert "`fedbucket prune` leaves 1.60 GB" in output
    assert "`fedbucket client prune` leaves 800 kB" in output


@pytest.mark.lengthy
def test_review_states_large_storage(tmp_path):
    clients = ("alder", "cedar", "elm")
    members = MemberFolders(tmp_path, clients)
    create(tmp_path, *PROTECTED, "--rounds", 1000, initial=INITIAL)
    changes = [f"--set=client.{client}.examples=400" for client in clients]
    draft = tmp_path / "loop/federation.toml"
    run_successfully("start", draft, "--parent", members.bucket.url, "--purpose", "Try it", "--yes", *changes)
    review = " ".join(members.approve("alder").output.split())
    assert "801 MB at each site" in review  # with the secret shares
    assert "`fedbucket client prune` leaves 801 kB" in review


def test_start_is_silent_about_small_storage(tmp_path):
    assert "prune" not in Federation(tmp_path, initial=INITIAL).start_output


def describe_model(millions):
    size = 4 * millions * 10**6
    return layout.Layout({"weight": layout.Tensor("weight", "F32", (millions, 10**6), 0, size)}, {}, 0, size)


def test_the_note_counts_checkpoints():
    (notice,) = note_large_storage(study("none"), describe_model(1100))
    assert "checkpoints at the site, up to 352" in notice.detail


@pytest.mark.parametrize(("url", "millions", "notes"), [("az://a/b", 200, 1), ("az://a/b", 20, 0), ("gs://b", 200, 0)])
def test_only_a_large_output_needs_memory_and_only_in_azure(url, millions, notes):
    notices = note_azure_memory(study("none"), describe_model(millions), url)
    assert ["needs up to 960" in notice.sentence for notice in notices] == [True] * notes


@pytest.mark.parametrize(
    ("parent", "inbox", "millions", "parties"),
    [
        ("az://a/b", None, 1310, None),  # 4,997 MiB
        ("az://a/b", None, 1311, "the coordinator"),
        ("gs://b", "gs://inbox", 1311, None),
        ("gs://b", "az://a/inbox", 436, None),
        ("gs://b", "az://a/inbox", 437, "alder"),  # a checkpoint takes 12 bytes per weight
    ],
)
def test_objects_above_azures_limit_need_staged_blocks(parent, inbox, millions, parties):
    settings = federation_settings(quorum=1, client=[{"id": "alder", "examples": 96, "inbox": inbox}])
    sentences = [notice.sentence for notice in warn_of_staged_blocks(settings, describe_model(millions), parent)]
    assert sentences == ([f"This model needs `staged_blocks` in Azure, for {parties}."] if parties else [])


def test_start_warns_if_only_the_masked_update_needs_staged_blocks(tmp_path, monkeypatch):
    create(tmp_path, "--secure-aggregation")
    np.savez(tmp_path / "init.npz", **INITIAL)
    monkeypatch.setattr("fedbucket.studies.propose.storage.PUT_BLOB_LIMIT", 5 * WIDTH)  # the model takes 4 * WIDTH
    monkeypatch.setattr("fedbucket.studies.propose.storage._is_in_azure", lambda url: url.startswith("file://"))
    options = ("--parent", (tmp_path / "bucket").as_uri(), "--init", tmp_path / "init.npz")
    assert "needs `staged_blocks`" in run_successfully("start", tmp_path / "loop/federation.toml", *options)
