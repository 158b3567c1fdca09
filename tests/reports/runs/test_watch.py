"""`fedbucket watch`: what is seen of a federation while it goes on, from its bucket and its run's folder."""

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
from fedbucket.ui.cli.operate.watch import curve, in_words
from tests.support.federations.federation import Federation
from tests.support.patience import PATIENCE
from tests.support.reports.recorded_runs import said
from tests.support.settings import CLIENTS, PRIVATE, federation_settings
from tests.support.stores.buckets import contents
from tests.support.ui.terminal import terminal


def after_one_round(**sections: object) -> Federation:
    """A federation of three rounds whose first took a minute, ten seconds into the second."""
    settings = federation_settings(metrics={"share": "open"}, **sections)
    federation = Federation(settings, metrics=lambda client, round_: {"accuracy": 0.5 + 0.1 * round_}).start()
    federation.clock.advance(60)
    federation.deliver_until(keys.Model("orchard", 1))
    federation.clock.advance(10)
    return federation


def test_a_look_tells_who_is_waited_for_how_good_the_model_is_and_how_long_it_takes() -> None:
    view = Watch(after_one_round().parent_bucket, "orchard", None).poll()
    assert {answer.client: answer.state for answer in view.status.answers} == dict.fromkeys(CLIENTS, "waiting")
    assert view.metrics == {0: {"accuracy": 0.5}}
    assert view.left == 110
    told = in_words(view).replace("\N{NO-BREAK SPACE}", " ")
    assert "orchard: round 2/3, open for 10.0 s" in told
    assert "accuracy 50.0 %" in told
    assert "about 1 min 50 s left" in told


def test_since_when_a_client_has_answered_or_is_late_is_told() -> None:
    federation = Federation().start()
    federation.upload("alder", 0, None)
    federation.clock.advance(107)
    found = {answer.client: answer for answer in Watch(federation.parent_bucket, "orchard", None).poll().status.answers}
    assert found["alder"].state == "uploaded"
    assert found["alder"].since == 107
    assert found["birch"].state == "late"
    assert found["birch"].since == 7


def test_the_epsilon_that_is_told_is_that_of_a_clients_account_with_its_unit_and_delta() -> None:
    federation = after_one_round(privacy=PRIVATE)
    account = federation._account("alder", federation.states["alder"])
    spent = epsilon(events_of(account.read()[1]), PRIVATE["delta"])
    assert spent == pytest.approx(gaussian_epsilon(3**-0.5 * gaussian_mu(8.0, 1e-5), 1e-5), rel=1e-3)
    told = Watch(federation.parent_bucket, "orchard", None).poll().privacy
    assert told == f"ε = {spent:.3g} of the agreed ε = 8 (unit: one client, replace-one; δ = 1e-05)"


def test_metrics_on_the_test_set_are_read_from_the_runs_log_also_where_a_crash_tore_its_last_line(
    tmp_path: Path,
) -> None:
    run = RunFolder(tmp_path)
    run.rounds.write_text(json.dumps({"round": 0, "metrics": {"accuracy": 0.75}}) + '\n{"round": 1, "met')
    assert Watch(after_one_round().parent_bucket, "orchard", run).poll().metrics == {0: {"accuracy": 0.75}}


def test_a_run_that_no_process_goes_on_with_is_told_to_be_interrupted(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    watched = Watch(after_one_round().parent_bucket, "orchard", run)
    with lock_run(run):
        assert "about 1 min 50 s left" in in_words(watched.poll()).replace("\N{NO-BREAK SPACE}", " ")
    assert in_words(watched.poll()).endswith("interrupted: `fedbucket run` resumes it")


def test_clients_that_do_not_fit_a_terminal_are_told_by_state_what_may_need_a_person_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clients = [f"client-{number:02d}" for number in range(40)]
    federation = Federation(federation_settings(clients)).start()
    federation.upload(clients[5], 0, None)
    federation.clock.advance(107)
    view = Watch(federation.parent_bucket, "orchard", None).poll()
    monkeypatch.setattr(watch, "get_terminal_size", lambda: os.terminal_size((120, 24)))
    assert watch._fit_to_terminal(view).splitlines()[1:] == [
        "  late        39  " + ", ".join([*clients[:5], *clients[6:9]]) + " and 31 more",
        "  uploaded     1  client-05",
    ]


def test_a_curve_has_a_bar_for_each_value() -> None:
    assert curve([0.1, 0.2, 0.8]) == "▁▂█"
    assert curve([0.5, 0.5]) == "▁▁"


def test_a_terminal_is_drawn_over_until_the_federation_ends(tmp_path: Path) -> None:
    bucket = FileStore(tmp_path / "bucket")
    federation = after_one_round(privacy=PRIVATE)
    for key, data in contents(federation.parent_bucket).items():
        bucket.create(key, data)
    command = [sys.executable, "-m", "fedbucket", "watch", bucket.url]
    with terminal(60) as (out, looking):
        process = subprocess.Popen(command, stdout=out, cwd=tmp_path, env=os.environ | {"COLUMNS": "", "LINES": ""})
        drawn = until(" left", looking)
        assert drawn.startswith("\x1b[H\x1b[J")
        assert "δ = 1e-05" in re.sub(r"\s+", " ", drawn)
        assert max(len(line) for line in re.split(r"\r\n|\x1b\[H\x1b\[J", drawn)) < 60
        rest = contents(Federation(federation.settings).run().parent_bucket)
        for key in sorted(rest.keys() - contents(bucket).keys(), key=lambda key: "/models/" in key):  # the commit last
            bucket.create(key, rest[key])
        until("finished after 3 rounds", looking)
        assert process.wait(PATIENCE) == 0


def until(text: str, looking: int) -> str:
    """Return what is drawn up to a text, which must come."""
    drawn = ""
    while text not in drawn:
        drawn += os.read(looking, 10_000).decode()
    return drawn


def test_without_a_terminal_one_look_is_printed_and_what_is_no_run_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    bucket = FileStore(tmp_path / "bucket")
    for key, data in contents(Federation().run().parent_bucket).items():
        bucket.create(key, data)
    assert said("watch", bucket.url) == "orchard: finished after 3 rounds\n"
    assert "expected a run's folder" in said("watch", "nothing", status=1)
    assert "expected a federation in its parent bucket" in said("watch", (tmp_path / "empty").as_uri(), status=1)


def test_the_live_page_is_for_this_machine_and_asks_again_until_the_run_has_finished() -> None:
    buckets = [after_one_round().parent_bucket, Federation().run().parent_bucket]
    looks = [Recorded(*read_bucket(bucket, "orchard"), {}) for bucket in buckets]
    with page_server(lambda: looks.pop(0), 5) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            under_way, finished = (asked(server.server_port) for _ in range(2))
            assert asked(server.server_port, Host="rebound.example").status == 403
        finally:
            server.shutdown()
    first, last = (answer.read().decode() for answer in (under_way, finished))
    assert "Not finished: 1 of 3 rounds so far" in first
    assert 'data-pause="5"' in first
    assert "<script" not in last


def asked(port: int, **headers: str) -> HTTPResponse:
    connection = HTTPConnection("127.0.0.1", port, timeout=PATIENCE)
    connection.request("GET", "/", headers=headers)
    return connection.getresponse()


def test_folder_that_only_holds_statistics_studies_names_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs/heart/heart-counts-1").mkdir(parents=True)
    (tmp_path / "runs/heart/heart-counts-1/summary.json").write_text("{}")
    assert "runs/heart/heart-counts-1" in said("export", "heart", "--to", "docx", status=1)
