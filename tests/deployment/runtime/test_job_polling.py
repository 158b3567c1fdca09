"""How long one execution of a client's container job keeps polling for work, on a simulated clock.

An execution waits 180 s for its first work. After an answer it waits 1,800 s, or only 180 s if tickets trigger the job.
By default, an execution in a cloud polls for at most 1,800 s in all. Its polls are at most 15 s apart.
FEDBUCKET_POLL_SECONDS replaces that total. Outside a cloud, an execution polls only once by default.
"""

from math import inf
from types import SimpleNamespace

import pytest

from fedbucket.deployment.runtime.job_polling import JobPolling
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Agreement
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.stores.memory import MemoryStore

SCHEDULED = {"CLOUD_RUN_JOB": "job"}
LONGEST_PAUSE = 15  # seconds between two polls


def execute(folder, environment, due, is_finished=False, stopped_at=inf):
    """Return an execution's duration and its number of unanswered steps.

    A step is a piece of work, such as a round. `due` has the time at which each step becomes available, in seconds.
    """
    parent = open_store(folder.as_uri())
    slept = []
    steps = list(due)
    parent.create(str(keys.Model("study", 0)), b"model")
    if is_finished:
        parent.create(str(keys.Finished("study")), b"{}")

    def now():
        return sum(slept)

    polling = JobPolling(environment, now, slept.append)
    state = MemoryStore(clock=lambda: 0.0)
    client = SimpleNamespace(open_parent=lambda _: parent, state=state)

    def sweep():
        is_due = bool(steps) and steps[0] <= now()
        if is_due:
            steps.pop(0)
        polling.observe(client, Agreement(federation="study", task="table"), has_answered=is_due)

    polling.run(sweep, lambda: now() >= stopped_at)
    return now(), len(steps)


@pytest.mark.parametrize(
    ("environment", "due", "expected_seconds", "expected_unanswered"),
    [
        pytest.param(SCHEDULED, [], 180, 0, id="a stalled study"),
        pytest.param(SCHEDULED, [90, 100], 1800, 0, id="another job starts more slowly"),
        pytest.param(SCHEDULED, [0, 1740, 1900], 1800, 1, id="another job starts 29 minutes later"),
        pytest.param({"FEDBUCKET_POLL_SECONDS": "7200"}, [0], 1800, 0, id="the idle wait is bounded"),
        pytest.param(SCHEDULED | {"FEDBUCKET_QUEUE_URL": "queue"}, [0, 600], 180, 1, id="tickets"),
        pytest.param({}, [0, 0], 0, 1, id="outside a cloud"),
    ],
)
def test_an_execution_waits_within_its_limits(tmp_path, environment, due, expected_seconds, expected_unanswered):
    lasted, unanswered = execute(tmp_path, environment, due)
    assert expected_seconds - LONGEST_PAUSE <= lasted <= expected_seconds
    assert unanswered == expected_unanswered


def test_job_does_not_wait_without_a_running_study(tmp_path):
    assert execute(tmp_path, SCHEDULED, [], is_finished=True) == (0, 0)


def test_a_shutdown_ends_the_wait_within_a_second(tmp_path):
    assert execute(tmp_path, SCHEDULED, [0], stopped_at=100) == (100, 0)


def test_an_invalid_limit_is_named(tmp_path):
    with pytest.raises(SettingsError, match="whole seconds"):
        execute(tmp_path, {"FEDBUCKET_POLL_SECONDS": "1h"}, [])


@pytest.mark.parametrize("steps", [0, 5])
def test_failure_is_raised_after_other_studies_are_served(steps):
    slept = []
    answered = []
    polling = JobPolling(SCHEDULED, lambda: sum(slept), slept.append)

    def sweep():
        if len(answered) < steps:
            answered.append(True)
            polling.observe(None, Agreement(federation="healthy", task="table"), has_answered=True)
        raise ExceptionGroup("sweep", [OSError("no table")])

    with pytest.raises(ExceptionGroup):
        polling.run(sweep, lambda: False)
    assert len(answered) == steps
    assert sum(slept) == steps  # a pause of 1 s after each answer, and none for the failed study


def test_job_waits_briefly_for_an_approved_study_to_start():
    slept = []
    polling = JobPolling(SCHEDULED, lambda: sum(slept), slept.append)
    polling.expect_start()
    polling.run(lambda: None, lambda: False)
    assert 180 - LONGEST_PAUSE <= sum(slept) <= 180


def test_failure_is_raised_at_the_time_limit():
    slept = []
    polling = JobPolling(SCHEDULED, lambda: sum(slept), slept.append)

    def sweep():
        polling.observe(None, Agreement(federation="healthy", task="table"), has_answered=True)
        raise ExceptionGroup("sweep", [OSError("no table")])

    with pytest.raises(ExceptionGroup):
        polling.run(sweep, lambda: False)
    assert sum(slept) == 1800
