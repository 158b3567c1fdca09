"""A cloud function either acknowledges an event or raises to have it redelivered, and logs the outcome."""

from __future__ import annotations

import io
import json
import logging
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol.errors import (
    CohortUnreadable,
    ConsentRefused,
    FedbucketError,
    InvalidDocument,
    InvalidEvent,
    InvalidTensorFile,
    StoreUnavailable,
    TrainingPaused,
)
from fedbucket.protocol.keys import parse
from fedbucket.protocol.triggers.dispatch import Side, on_object, on_timer
from fedbucket.protocol.triggers.events import ObjectCreated, from_event_grid, parse_json
from fedbucket.protocol.triggers.logs import JsonLines, log_as_json

UPDATE = ObjectCreated("parent", "readmission/updates/hospital-a/000007.safetensors", "event-1", "1")


@pytest.fixture
def lines() -> Iterator[Callable[[], list[dict[str, Any]]]]:
    """Yield a function that returns the JSON log records written so far."""
    out = io.StringIO()
    handler = logging.StreamHandler(out)
    handler.setFormatter(JsonLines())
    root = logging.getLogger()
    original_level = root.level
    root.addHandler(handler)
    root.setLevel(logging.INFO)

    def read_records() -> list[dict[str, Any]]:
        log_lines = out.getvalue().splitlines()
        return [json.loads(line) for line in log_lines]

    yield read_records
    root.removeHandler(handler)
    root.setLevel(original_level)


def steps() -> dict[Any, Any]:
    """Return the parent's and the client's steps, by the type of key that triggers each step."""
    return {**parent_rounds.STEPS, **client_rounds.STEPS}


def side(handle: Callable[[ObjectCreated], None] = lambda _: None, client: str | None = None) -> Callable[[], Side]:
    """Return a function that opens one party's handlers: a client's, or the parent's if `client` is None."""
    return lambda: Side(client, bucket="gs://parent", handle=handle, sweep=lambda _: None)


def fail(error: Exception) -> Callable[[ObjectCreated], None]:
    def handle(_: ObjectCreated) -> None:
        raise error

    return handle


def test_handled_event_is_logged_with_its_context(lines: Any) -> None:
    handled: list[ObjectCreated] = []
    on_object("gs", lambda: [UPDATE], steps, side(handled.append))
    assert handled == [UPDATE]
    (line,) = lines()
    expected = {
        "severity": "INFO",
        "message": "record done",
        "step": "record",
        "federation": "readmission",
        "round": 7,
        "client": "hospital-a",
        "event": "event-1",
        "outcome": "done",
    }
    assert line.items() >= expected.items()
    assert line["seconds"] >= 0
    assert line["time"].endswith("Z")


def test_handlers_log_lines_include_the_step(lines: Any) -> None:
    # In these tests, a client's inbox is also the bucket "parent" (see `side`).
    ticket = ObjectCreated("parent", "readmission/inbox/000003.json", "event-2", "1")

    def log_warning(_: ObjectCreated) -> None:
        logging.getLogger("deep").warning("so %s", "far")

    on_object("gs", lambda: [ticket], steps, side(log_warning, "hospital-b"))
    warning, completion = lines()
    assert warning["message"] == "so far"
    assert warning["severity"] == "WARNING"
    for line in (warning, completion):
        assert line["step"] == "train"
        assert line["round"] == 3
        assert line["client"] == "hospital-b"
    logging.getLogger("deep").warning("afterwards")
    assert "step" not in lines()[-1]


@pytest.mark.parametrize("error", [StoreUnavailable("no answer"), CohortUnreadable("gone"), ValueError("a mistake")])
def test_retryable_error_is_raised(error: Exception, lines: Any) -> None:
    with pytest.raises(type(error)):
        on_object("gs", lambda: [UPDATE], steps, side(fail(error)))
    (line,) = lines()
    assert line["severity"] == "ERROR"
    assert line["outcome"] == "failed"
    assert line["message"] == f"record failed: {type(error).__name__}: {error}"


def test_pause_is_raised_but_not_logged_as_a_failure(lines: Any) -> None:
    def pausing_handler(_: ObjectCreated) -> None:
        raise TrainingPaused("saved after 405 s")

    with pytest.raises(TrainingPaused):
        on_object("gs", lambda: [UPDATE], steps, side(pausing_handler))
    (line,) = lines()
    assert line["severity"] == "INFO"
    assert line["outcome"] == "paused"
    assert line["message"] == "record paused: saved after 405 s"


def test_failure_logs_the_delivery_attempt(lines: Any) -> None:
    def failing_handler(_: ObjectCreated) -> None:
        raise StoreUnavailable("no answer")

    with pytest.raises(StoreUnavailable):
        on_object("gs", lambda: [replace(UPDATE, attempt=4)], steps, side(failing_handler))
    (line,) = lines()
    assert line["outcome"] == "failed"
    assert line["attempt"] == 4


@pytest.mark.parametrize("error", [InvalidDocument("no JSON"), InvalidTensorFile("no tensors")])
def test_permanent_error_is_logged_and_acknowledged(error: FedbucketError, lines: Any) -> None:
    on_object("gs", lambda: [UPDATE], steps, side(fail(error)))
    errors = [line for line in lines() if line["severity"] == "ERROR"]
    assert len(errors) == 1
    assert str(error) in errors[0]["message"]


@pytest.mark.parametrize("body", [b"", b"{", b"\xff", b"[" * 100_000, b"{}", b"7"])
def test_malformed_message_is_logged_and_acknowledged(body: bytes, lines: Any) -> None:
    def never() -> Side:
        raise AssertionError("the stores were opened")

    on_object("az", lambda: from_event_grid(parse_json(body)), steps, never)
    (line,) = lines()
    assert "InvalidEvent" in line["message"]


def test_irrelevant_key_opens_no_store(lines: Any) -> None:
    def never() -> Side:
        raise AssertionError("the stores were opened")

    for key in ("readmission/public/federation.json", "readmission/rounds/000001/cohort.json", "a/../b", "notes.txt"):
        on_object("gs", lambda key=key: [ObjectCreated("parent", key, "event")], steps, never)  # type: ignore[misc]
    assert lines() == []


def test_an_object_in_another_bucket_is_not_handled(lines: Any) -> None:
    def never(_: ObjectCreated) -> None:
        raise AssertionError("handled")

    on_object("gs", lambda: [ObjectCreated("other", UPDATE.key, "event")], steps, side(never))
    on_object("az", lambda: [UPDATE], steps, side(never))  # the right name, but in another cloud
    # Each event logs an error, and then the end of its step.
    assert [line["severity"] for line in lines()] == ["ERROR", "INFO"] * 2


def test_the_url_of_the_bucket_may_end_with_a_slash() -> None:
    handled: list[ObjectCreated] = []

    def open_side() -> Side:
        return Side(client=None, bucket="gs://parent/", handle=handled.append, sweep=lambda _: None)

    on_object("gs", lambda: [UPDATE], steps, open_side)
    assert handled == [UPDATE]


def test_keys_map_to_their_steps() -> None:
    keys = ["public/models/000001.safetensors", "updates/a/000001.withdrawn.json", "rounds/000001/receipts/a.json"]
    parsed_keys = [parse(f"readmission/{key}") for key in keys]
    step_by_key_type = steps()
    step_names = [step_by_key_type[type(key)].name for key in parsed_keys]
    assert step_names == ["publish", "record", "aggregate"]


def test_each_sweep_has_its_own_id_and_raises_failures(lines: Any) -> None:
    firings: list[str] = []

    def sweep(firing: str) -> None:
        firings.append(firing)
        if len(firings) == 3:
            inner = ExceptionGroup("trial", [ConsentRefused("by name")])
            raise ExceptionGroup("sweep", [StoreUnavailable("no answer"), inner])

    def open_side() -> Side:
        return Side(client="hospital-a", bucket=None, handle=lambda _: None, sweep=sweep)

    on_timer(open_side)
    on_timer(open_side)
    with pytest.raises(ExceptionGroup):
        on_timer(open_side)
    assert len(set(firings)) == 3
    assert [(line["message"], line["client"]) for line in lines()] == [
        ("sweep done", "hospital-a"),
        ("sweep done", "hospital-a"),
        ("sweep failed: StoreUnavailable: no answer; ConsentRefused: by name", "hospital-a"),
    ]


def test_sweep_with_only_pauses_counts_as_paused(lines: Any) -> None:
    paused = TrainingPaused("round 3 of one")
    failed = StoreUnavailable("no answer")

    def sweep(*errors: Exception) -> Callable[[], Side]:
        def fail(_: str) -> None:
            raise ExceptionGroup("sweep", errors)

        return lambda: Side(client=None, bucket=None, handle=lambda _: None, sweep=fail)

    with pytest.raises(TrainingPaused, match="round 3 of one; round 3 of one"):
        on_timer(sweep(paused, paused))
    with pytest.raises(ExceptionGroup):
        on_timer(sweep(paused, failed))
    assert [(line["severity"], line["outcome"]) for line in lines()] == [("INFO", "paused"), ("ERROR", "failed")]


def test_an_exception_is_one_line_with_its_stack(lines: Any) -> None:
    try:
        raise InvalidEvent("line one\nline two")
    except InvalidEvent:
        logging.getLogger("flask").exception("failed")
    (line,) = lines()
    assert "line two" in line["stack_trace"]


def test_the_log_of_a_process_is_json_on_standard_output(monkeypatch: pytest.MonkeyPatch) -> None:
    out = io.StringIO()
    monkeypatch.setattr(sys, "stdout", out)
    root = logging.getLogger()
    # These patches restore the loggers after the test, because `log_as_json` changes them.
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "level", root.level)
    sdk_logger = logging.getLogger("azure")
    monkeypatch.setattr(sdk_logger, "level", sdk_logger.level)
    log_as_json()
    root.info("ä %d", 7)
    sdk_logger.info("the SDK's informational lines must be suppressed")
    assert json.loads(out.getvalue())["message"] == "ä 7"
