"""`study.run()` avoids needless forks, waits and exports, and leaves no rows or threads in the notebook's process."""

import gc
import os
import threading
from itertools import accumulate, cycle
from unittest.mock import Mock

import pytest

import fedbucket
from fedbucket.local import executor, federation, simulator
from fedbucket.protocol.privacy import sampled_loss
from fedbucket.reports.render import word
from fedbucket.table_models.sums.table_sums import SiteFacts

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]


@pytest.fixture
def study(frame):
    return fedbucket.new(frame, site="hospital", target="died", model="glm", inputs=["age"], privacy=False)


def list_forked_clients(study, monkeypatch, training_seconds):
    """Run a study on two cores, with a clock that advances only during training.

    Return the clients that each forked process would train, and the number of rounds.
    """
    forked = []

    def fork(worker, run, jobs):
        job_arguments = [arguments for _future, arguments in jobs]
        forked.append([client for client, _ in job_arguments])
        for future, arguments in jobs:  # run the jobs here, because this process's other threads make forking unsafe
            future.set_result(worker.attempt("answer", *arguments))
        return Mock()

    # The simulator reads the clock four times per round: before and after training, and before and after unmasking.
    clock = accumulate(cycle([0, training_seconds, 0, 0]))
    monkeypatch.setattr(simulator, "_user_seconds", lambda: next(clock))
    monkeypatch.setattr(simulator, "can_fork", lambda _: True)
    monkeypatch.setattr(executor, "cores", lambda: 2)
    monkeypatch.setattr(simulator, "Fork", fork)
    run = study.run(quiet=True)
    return forked, len(run.rounds)


def test_a_small_study_starts_no_fork(study, monkeypatch):
    """The simulator forks only if a round's training takes at least 0.3 s."""
    forked, _ = list_forked_clients(study, monkeypatch, training_seconds=0.2)
    assert forked == []


def test_slow_clients_take_turns_in_forks(study, monkeypatch):
    forked, rounds = list_forked_clients(study, monkeypatch, training_seconds=1)
    assert len(forked) == rounds - 1  # the first round has no timing yet, and is assumed to be too short for a fork
    # The clients form two groups. One trains in this process and one in the fork, and they swap in each round.
    assert sorted(forked[0] + forked[1]) == study.settings.roster


def test_a_masked_round_never_waits_for_a_timer(study, monkeypatch):
    def sleep(seconds):
        assert seconds < 1

    monkeypatch.setattr(federation, "_TIMER_SECONDS", 3600)
    monkeypatch.setattr("time.sleep", sleep)
    assert study.settings.secure_aggregation is not None
    assert study.run(quiet=True).finished


def test_word_is_built_only_when_a_report_is_exported(study, monkeypatch):
    write_document = Mock(wraps=word.write_document)
    monkeypatch.setattr(word, "write_document", write_document)
    run = study.run(quiet=True)
    assert write_document.call_count == 0
    assert "study.docx" in run.export("report.html").read_text()
    assert write_document.call_count == 1


@pytest.mark.slow
def test_a_kept_run_has_a_report_that_offers_word(study, tmp_path):
    study.run(out=tmp_path / "kept", quiet=True)
    assert "study.docx" in (tmp_path / "kept/report.html").read_text()


def count_parsed_tables():
    gc.collect()
    parsed_tables = [value for value in gc.get_objects() if type(value) is SiteFacts]
    return len(parsed_tables)


def test_a_run_leaves_no_rows_threads_or_settings_behind(study):
    tables = count_parsed_tables()
    threads = set(threading.enumerate())
    environment = dict(os.environ)
    run = study.run(quiet=True)
    assert run.finished
    assert count_parsed_tables() <= tables
    assert set(threading.enumerate()) <= threads
    assert dict(os.environ) == environment
    assert sampled_loss._file_cache.path is None  # the privacy accountant keeps no cache file of the run
