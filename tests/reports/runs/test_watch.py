"""`fedbucket watch`: the view of a running federation, from its bucket and its run folder."""

import json
import os
import re
import subprocess
import sys
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from threading import Thread

import pytest

from fedbucket.client.ledger.ledger import events_of
from fedbucket.client.privacy.accounting import epsilon
from fedbucket.protocol import keys
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu
from fedbucket.protocol.stores.file import FileStore
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.serving import page_server
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lock import lock_run
from fedbucket.reports.runs.watch import Watch
from fedbucket.ui.cli.operate import watch
from fedbucket.ui.cli.operate.watch import draw_sparkline, format_view
from tests.support.federations.federation import Federation
from tests.support.patience import WAIT_TIMEOUT
from tests.support.reports.recorded_runs import command_output
from tests.support.settings import CLIENTS, PRIVATE, federation_settings
from tests.support.stores.buckets import contents
from tests.support.ui.terminal import terminal


def after_one_round(**sections: object) -> Federation:
    """Return a federation that is 10 s into the second of three rounds. The first round took 60 s."""
    settings = federation_settings(metrics={"share": "open"}, **sections)

    def rising_accuracy(client: str, round_: int) -> dict[str, float]:
        return {"accuracy": 0.5 + 0.1 * round_}

    federation = Federation(settings, metrics=rising_accuracy).start()
    federation.clock.advance(60)
    federation.deliver_until(keys.Model("orchard", 1))
    federation.clock.advance(10)
    return federation


def test_poll_reports_waiting_clients_metrics_and_time_left() -> None:
    view = Watch(after_one_round().parent_bucket, "orchard", None).poll()
    assert {answer.client: answer.state for answer in view.status.answers} == dict.fromkeys(CLIENTS, "waiting")
    assert view.metrics == {0: {"accuracy": 0.5}}
    assert view.left == 110  # two rounds of 60 s, minus the 10 s that have passed
    text = format_view(view).replace("\N{NO-BREAK SPACE}", " ")
    assert "orchard: round 2/3, open for 10.0 s" in text
    assert "accuracy 50.0 %" in text
    assert "about 1 min 50 s left" in text


def test_poll_reports_the_age_of_each_state() -> None:
    federation = Federation().start()
    federation.upload("alder", 0, None)  # a withdrawal
    federation.clock.advance(107)  # 7 s past the deadline
    view = Watch(federation.parent_bucket, "orchard", None).poll()
    answers = {answer.client: answer for answer in view.status.answers}
    assert answers["alder"].state == "uploaded"  # the parent has not yet read the withdrawal
    assert answers["alder"].since == 107
    assert answers["birch"].state == "late"
    assert answers["birch"].since == 7


def test_reported_epsilon_matches_the_ledger() -> None:
    federation = after_one_round(privacy=PRIVATE)
    ledger = federation._account("alder", federation.states["alder"])
    _, charges, _ = ledger.read()
    spent = epsilon(events_of(charges), PRIVATE["delta"])
    # In Gaussian DP, the rounds' μ² add up. One of three equal rounds therefore has the study's μ divided by √3.
    study_mu = gaussian_mu(8.0, 1e-5)
    round_mu = study_mu / 3**0.5
    assert spent == pytest.approx(gaussian_epsilon(round_mu, 1e-5), rel=1e-3)
    statement = Watch(federation.parent_bucket, "orchard", None).poll().privacy
    assert statement == f"ε = {spent:.3g} of the agreed ε = 8 (unit: one client, replace-one; δ = 1e-05)"


def test_metrics_are_read_from_a_truncated_log(
    tmp_path: Path,
) -> None:
    run = RunFolder(tmp_path)
    run.rounds.write_text(json.dumps({"round": 0, "metrics": {"accuracy": 0.75}}) + '\n{"round": 1, "met')
    assert Watch(after_one_round().parent_bucket, "orchard", run).poll().metrics == {0: {"accuracy": 0.75}}


def test_unlocked_run_is_reported_as_interrupted(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    watched = Watch(after_one_round().parent_bucket, "orchard", run)
    with lock_run(run):
        assert "about 1 min 50 s left" in format_view(watched.poll()).replace("\N{NO-BREAK SPACE}", " ")
    assert format_view(watched.poll()).endswith("interrupted: `fedbucket run` resumes it")


def test_many_clients_are_grouped_by_state_late_ones_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clients = [f"client-{number:02d}" for number in range(40)]
    federation = Federation(federation_settings(clients)).start()
    federation.upload(clients[5], 0, None)  # a withdrawal
    federation.clock.advance(107)  # 7 s past the deadline
    view = Watch(federation.parent_bucket, "orchard", None).poll()
    monkeypatch.setattr(watch, "get_terminal_size", lambda: os.terminal_size((120, 24)))
    first_eight_late = [*clients[:5], *clients[6:9]]
    lines = watch._fit_to_terminal(view).splitlines()
    assert lines[1].startswith("Waiting for the update of client-00, ")
    assert lines[-2:] == [
        "  late        39  " + ", ".join(first_eight_late) + " and 31 more",
        "  uploaded     1  client-05",
    ]


def test_a_curve_has_a_bar_for_each_value() -> None:
    assert draw_sparkline([0.1, 0.2, 0.8]) == "▁▂█"
    assert draw_sparkline([0.5, 0.5]) == "▁▁"


@pytest.mark.lengthy
def test_terminal_is_redrawn_until_the_federation_ends(tmp_path: Path) -> None:
    bucket = FileStore(tmp_path / "bucket")
    federation = after_one_round(privacy=PRIVATE)
    for key, data in contents(federation.parent_bucket).items():
        bucket.create(key, data)
    command = [sys.executable, "-m", "fedbucket", "watch", bucket.url]
    with terminal(60) as (out, reader):
        # If COLUMNS and LINES had values, they would override the terminal's own size.
        process = subprocess.Popen(command, stdout=out, cwd=tmp_path, env=os.environ | {"COLUMNS": "", "LINES": ""})
        drawn = read_until(" left", reader)
        clear_screen = "\x1b[H\x1b[J"
        assert drawn.startswith(clear_screen)
        assert "δ = 1e-05" in re.sub(r"\s+", " ", drawn)
        screen_lines = drawn.replace(clear_screen, "\r\n").split("\r\n")
        assert max(len(line) for line in screen_lines) < 60
        finished_run = contents(Federation(federation.settings).run().parent_bucket)
        # Add the models last, because a new model marks its round as complete.
        new_keys = finished_run.keys() - contents(bucket).keys()
        model_keys = {key for key in new_keys if "/models/" in key}
        for key in [*sorted(new_keys - model_keys), *sorted(model_keys)]:
            bucket.create(key, finished_run[key])
        read_until("finished after 3 rounds", reader)
        assert process.wait(WAIT_TIMEOUT) == 0


def read_until(text: str, reader: int) -> str:
    """Read from the terminal until `text` appears, and return all output."""
    drawn = ""
    while text not in drawn:
        drawn += os.read(reader, 10_000).decode()
    return drawn


def test_without_a_terminal_prints_once_or_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    bucket = FileStore(tmp_path / "bucket")
    for key, data in contents(Federation().run().parent_bucket).items():
        bucket.create(key, data)
    assert command_output("watch", bucket.url) == "orchard: finished after 3 rounds\n"
    assert "expected a run's folder" in command_output("watch", "nothing", status=1)
    assert "is missing or empty" in command_output("watch", (tmp_path / "empty").as_uri(), status=1)
    assert "expected a study in its shared bucket" in command_output("watch", "memory://empty", status=1)


@pytest.mark.lengthy
def test_live_page_is_local_and_polls_until_finished() -> None:
    buckets = [after_one_round().parent_bucket, Federation().run().parent_bucket]
    snapshots = [Recorded(*read_bucket(bucket, "orchard"), scores={}) for bucket in buckets]
    with page_server(lambda: snapshots.pop(0), pause=5) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            under_way, finished = (get_page(server.server_port) for _ in range(2))
            # A foreign host name is refused, which prevents DNS rebinding.
            assert get_page(server.server_port, Host="rebound.example").status == 403
        finally:
            server.shutdown()
    first, last = (answer.read().decode() for answer in (under_way, finished))
    assert "Not finished: 1 of 3 rounds so far" in first
    assert 'data-pause="5"' in first
    assert "<script" not in last


def get_page(port: int, **headers: str) -> HTTPResponse:
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)
    connection.request("GET", "/", headers=headers)
    return connection.getresponse()


def test_folder_that_only_holds_statistics_studies_names_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs/heart/heart-counts-1").mkdir(parents=True)
    (tmp_path / "runs/heart/heart-counts-1/summary.json").write_text("{}")
    assert "runs/heart/heart-counts-1" in command_output("export", "heart", "--to", "docx", status=1)
