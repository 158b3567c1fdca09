"""`start` and the review state a site's memory if it exceeds half of a default function's."""

import numpy as np
import pytest

from fedbucket.client import round_memory
from fedbucket.client.round_memory import forecast_site_memory
from fedbucket.protocol.weights.layout import Layout, Tensor
from fedbucket.studies.propose.site_memory import note_site_memory
from tests.support.federations.connected import Federation, create, run_successfully
from tests.support.neural.tasks import study
from tests.support.studies.member_folders import MemberFolders

INITIAL = {"weight": np.zeros((1, 100), np.float32)}


def describe_model(millions, dtype="F32"):
    tensor = Tensor("weight", dtype, (millions, 10**6), begin=0, end=0)
    return Layout(tensors={"weight": tensor}, metadata={}, data_begin=0, size=0)


@pytest.mark.parametrize(
    ("millions", "label", "figure"),
    [(55, None, ""), (74, "note", "2.5"), (110, "note", "3.5"), (120, "warning", "3.8"), (140, "warning", "4.3")],
)
def test_a_note_above_half_of_a_function_and_a_warning_above_all_of_it(millions, label, figure):
    notices = note_site_memory(study("none"), describe_model(millions))
    assert [notice.label for notice in notices] == ([label] if label else [])
    for notice in notices:
        text = " ".join(str(notice).split())
        assert f"about {figure} GiB" in text
        assert all(word in text for word in ("Activations", "memory_gib", "--job"))


def test_a_download_counts_in_both_clouds():
    (notice,) = note_site_memory(study("none"), describe_model(125))
    text = " ".join(notice.detail.split())
    assert "Google Cloud needs 4.4 GiB, and one in Azure has no room" in text


def test_a_model_that_only_azure_cannot_hold_has_both_figures():
    (notice,) = note_site_memory(study("none"), describe_model(120))
    assert "or 4.2 GiB in Azure" in " ".join(str(notice).split())


@pytest.mark.parametrize(("millions", "label"), [(74, "note"), (120, "warning")])
def test_a_script_gets_no_advice_about_functions(millions, label):
    script = study("none").model_copy(update={"trainer": "external"})
    (notice,) = note_site_memory(script, describe_model(millions))
    assert notice.label == label
    assert "function" not in str(notice)
    assert "machine" in notice.remedy


def test_the_forecast_follows_the_method_and_the_precision():
    plain = forecast_site_memory(study("none"), describe_model(100))
    script = study("none").model_copy(update={"trainer": "external"})
    assert forecast_site_memory(script, describe_model(100)) == plain + 4e8
    assert forecast_site_memory(study("dp-sgd"), describe_model(100)) == plain + 7e8
    assert forecast_site_memory(study("none"), describe_model(50, "F64")) == plain


@pytest.fixture
def heavy_weights(monkeypatch):
    """Make a hundred weights need 5 GiB, so that no large model has to be built."""
    monkeypatch.setattr(round_memory, "_BYTES_PER_WEIGHT", 0.046 * 2**30)


@pytest.mark.usefixtures("heavy_weights")
def test_start_warns_and_still_starts(tmp_path):
    federation = Federation(tmp_path, initial=INITIAL)
    assert "about 5.0 GiB of memory" in federation.start_output
    assert "weight" in federation.model(0)


@pytest.mark.lengthy
@pytest.mark.usefixtures("heavy_weights")
def test_the_review_warns(tmp_path):
    clients = ("alder", "cedar", "elm")
    members = MemberFolders(tmp_path, clients)
    create(tmp_path, initial=INITIAL)
    draft = tmp_path / "loop/federation.toml"
    sizes = [f"--set=client.{client}.examples=400" for client in clients]
    run_successfully("start", draft, "--parent", members.bucket.url, "--purpose", "Try it", "--yes", *sizes)
    assert "about 5.0 GiB of memory" in " ".join(members.approve("alder").output.split())
