"""`fedbucket doctor`: probes that disturb nobody, and one sentence for what keeps it from looking.

What it finds in a deployment, in real functions and against enforced rights, is in tests/benchmarks/test_doctor.py.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from threading import Event, Thread
from typing import Any, get_args

import pytest
from click.testing import CliRunner, Result

from fedbucket.aggregator.doctor_probe import make_responder
from fedbucket.aggregator.rounds import handle as parent_handles
from fedbucket.client.doctor_probe import make_responder as client_responder
from fedbucket.client.rounds import handle as client_handles
from fedbucket.deployment.runtime.parent_side import side
from fedbucket.protocol import keys
from fedbucket.protocol.probing import Finding, answer_key
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.triggers import dispatch
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.ui.cli import main
from tests.support.federations.arithmetic import reference
from tests.support.federations.federation import Federation
from tests.support.servers.emulators import running
from tests.support.settings import CLIENTS, PRIVATE, federation_settings
from tests.support.stores.watched import Crash, CrashingStore

PROBE = "0123456789ab"
FIELDS = {"federation": "orchard", "client": "alder", "dataset": "data", "round": 0, "number": 0, "withdrawn": ""}
FIELDS |= {"consortium": "grove", "study": "first", "name": "orchard", "table": "births", "settings_sha256": "5e" * 32}
FOLDERS = sorted({kind.pattern.format(**FIELDS).rpartition("/")[0] + "/" for kind in get_args(keys.Key)} | {""})


@pytest.mark.parametrize("name", [PROBE, f"{PROBE}-event", f"{PROBE}-timer-right"])
def test_no_step_takes_notice_of_a_probe_wherever_it_lies(name: str) -> None:
    calls = Crash()
    federation = Federation(watch=lambda store: CrashingStore(store, calls)).start()
    for folder in FOLDERS:
        event = ObjectCreated("any", keys.probe(folder, name), "event-1", "1")
        parent_handles(federation.parent, event)
        client_handles(federation.client("alder"), event)
    assert len(FOLDERS) > 10
    assert calls.calls == []


def test_a_federation_full_of_probes_makes_the_same_models() -> None:
    federation = Federation()
    for bucket in (federation.parent_bucket, *federation.inboxes.values(), *federation.states.values()):
        for folder in FOLDERS:
            bucket.create(keys.probe(folder, PROBE), b"")
    models = [model for model in federation.run(duplicates=True).models if model]
    assert models == reference(federation.settings, [CLIENTS] * 3)
    without_events = Federation(federation_settings(privacy=PRIVATE))
    for state in without_events.states.values():
        state.create(keys.probe("", PROBE), b"")
    without_events.run(lossy=True)
    assert [without_events.summary(round_).averaged for round_ in range(3)] == [CLIENTS] * 3


def test_no_client_can_create_in_the_parents_bucket_what_asks_a_function() -> None:
    asking = [folder for folder in FOLDERS if keys.parse_probe_name(keys.probe(folder, PROBE))]
    assert asking == ["", "orchard/inbox/", "orchard/public/models/"]
    assert keys.parse_probe_name(keys.probe("", f"{PROBE}-event")) is None, (
        "an answer that asks would be answered for ever"
    )


def test_a_probe_of_yesterday_takes_none_of_the_timers_time() -> None:
    federation = Federation()
    told = make_responder(federation.parent, lambda: 0.0, {})
    federation.parent_bucket.create(keys.probe("", PROBE), b"")
    federation.clock.now += 24 * 3600
    told.answer_waiting()
    assert len(list(federation.parent_bucket.list(""))) == 1
    federation.parent_bucket.create(keys.probe("", PROBE[::-1].replace("b", "c")), b"")
    told.answer_waiting()
    assert len(list(federation.parent_bucket.list(""))) > 2


def test_a_parent_that_writes_into_an_inbox_gets_no_client_to_work() -> None:
    federation = Federation()
    client = federation.client("alder")
    home = federation.states["alder"]
    asked = client_responder(client, lambda: 0.0, {})
    before = list(home.list(""))
    asked.answer(PROBE, "event")
    assert list(home.list("")) == before
    home.create(keys.probe("", PROBE), b"")
    asked.answer(PROBE, "event")
    assert answer_key(PROBE, "event") in [info.key for info in home.list("")]


def test_an_answer_that_takes_all_of_a_functions_time_takes_it_once() -> None:
    class Killed(BaseException):
        pass

    def for_ever() -> Iterator[Finding]:
        raise Killed

    federation = Federation()
    federation.parent_bucket.create(keys.probe("", PROBE), b"")
    told = replace(make_responder(federation.parent, lambda: 0.0, {}), checks=for_ever)
    with pytest.raises(Killed):
        told.answer_waiting()
    told.answer_waiting()


def test_an_answer_about_many_inboxes_ends_after_a_minute_and_says_what_it_left_out() -> None:
    federation = Federation().start()
    seconds = count(step=40.0)
    told = make_responder(federation.parent, lambda: next(seconds), {})
    first, second = (list(told.examine(name)) for name in (PROBE, PROBE[::-1]))
    for found in (first, second):
        assert found[-1].sound is None
        assert found[-1].came == "not checked: 2 of 4 buckets, because the time limit of 60 s was reached"
    assert {each.check for each in first} != {each.check for each in second}, "who asks again hears of others"


def doctor(*arguments: Path | str) -> Result:
    return CliRunner().invoke(main, ["doctor", *map(str, arguments)])


@contextmanager
def functions(bucket: str) -> Iterator[None]:
    """Have the parent's functions run, woken by the timer and by the probe of whoever looks."""
    over = Event()
    opened = side({"FEDBUCKET_PARENT": f'bucket = "{bucket}"', "FEDBUCKET_ALERTS": "true"})

    def wake() -> None:
        while not over.wait(0.05):
            dispatch.on_timer(lambda: opened)
            for info in open_store(bucket).list("orchard/public/models/"):
                event = ObjectCreated(bucket.partition("://")[2], info.key, "event", info.version)
                dispatch.on_object("file", lambda event=event: [event], lambda: {}, lambda: opened)

    thread = Thread(target=wake)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@pytest.fixture
def parent(tmp_path: Path) -> Path:
    """The settings of a parent that has begun a federation."""
    bucket = f"file://{tmp_path}/parent"
    settings = federation_settings(inboxes=False)  # a gs:// inbox would be probed at the real service
    open_store(bucket).create(str(keys.Settings("orchard")), settings.to_bytes())
    path = tmp_path / "parent.toml"
    path.write_text(f'bucket = "{bucket}"\n')
    return path


def test_functions_that_answer_are_sound_and_leave_nothing_but_probes(parent: Path, tmp_path: Path) -> None:
    bucket = f"file://{tmp_path}/parent"
    with functions(bucket):
        done = doctor(parent, "--wait", "20", "--json")
    found: list[dict[str, Any]] = json.loads(done.stdout)
    by_check = {each["check"]: each["sound"] for each in found}
    assert [by_check[check] for check in ("event trigger", "timer trigger", "alerts")] == [True] * 3
    left = {info.key for info in open_store(bucket).list("")} - {str(keys.Settings("orchard"))}
    assert left
    assert all(key.rpartition("/")[2].startswith("probe-") for key in left)


def test_functions_that_do_not_answer_are_wrong_and_what_only_they_can_see_is_not_called_sound(parent: Path) -> None:
    done = doctor(parent, "--wait", "1")
    assert done.exit_code == 1
    assert "WRONG  timer trigger" in done.stdout
    assert "no answer within 1 s: the event subscription or the queue is missing, or the function fails" in done.stdout
    assert "?      IAM permissions of the functions  not checked" in done.stdout
    assert "2 of 4 checks failed, 1 not checked" in done.stdout


def test_settings_that_are_not_deployed_are_told_in_one_sentence(tmp_path: Path) -> None:
    path = tmp_path / "parent.toml"
    with running("gcs") as url:
        path.write_text(f'bucket = "{url}"\n')
        done = doctor(path)
    assert done.exit_code == 1
    assert "there is no such bucket: deploy these settings with `terraform apply`" in done.stderr


@pytest.mark.parametrize("settings", ['name = "clinic"\nrounds = 3', 'id = "alder"\ndata = "alder.csv"'])
def test_whoever_has_no_deployment_is_told_what_the_doctor_looks_at(tmp_path: Path, settings: str) -> None:
    path = tmp_path / "settings.toml"
    path.write_text(settings)
    done = doctor(path)
    assert done.exit_code == doctor().exit_code == 1
    assert "`terraform output -raw settings > deployed.toml` writes them" in done.stderr
    assert done.stderr.splitlines()[1:] == doctor().stderr.splitlines()[1:]
