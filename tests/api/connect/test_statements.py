"""What ε does not cover stays on record for a study outside a consortium."""

import json

import pytest

import fedbucket
from tests.support.federations.connected import run_successfully
from tests.support.neural.linear import draw_rows, gradients, start

pytestmark = pytest.mark.lengthy


def finish(folder, first_metrics=None):
    federation = start(folder, "--share-metrics")
    federation.answer_round(lambda _, round_: round_.submit_gradients(gradients, draw_rows(20), metrics=first_metrics))
    federation.answer_round(lambda _, round_: round_.submit_gradients(gradients, draw_rows(20)))
    return federation


def read_noted_studies(client_file):
    return json.loads(run_successfully("privacy", "ledger", client_file, "--json"))["studies_with_open_metrics"]


def test_ledger_keeps_the_metrics_of_an_earlier_round(tmp_path):
    federation = finish(tmp_path, {"loss": 0.5})
    for site in ("south", "west"):  # as if an earlier version had answered
        (tmp_path / site / "ledger/data.notes/loop.open-metrics.json").unlink()
    for site, options in {"north": (), "south": (), "west": ("--study", "loop", "--delete")}.items():
        assert read_noted_studies(federation.file(site)) == ["loop"]
        run_successfully("client", "prune", federation.file(site), "--yes", *options)
        assert read_noted_studies(federation.file(site)) == ["loop"]


def test_unsent_metrics_are_not_noted(tmp_path):
    assert read_noted_studies(finish(tmp_path).file()) == []


def test_privacy_of_weights_from_a_file_is_unknown(tmp_path):
    url = finish(tmp_path).bucket.url
    assert "initial weights is unknown" in fedbucket.open(url).result.privacy
    run_successfully("verify", url)
