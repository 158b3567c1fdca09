"""The report that is built from a parent bucket.

`read_bucket` returns a summary and one "line" per round, like a local run's summary.json and rounds.jsonl. A line's
"spans" are the timings of the round's steps, as (step, client, start, end).
"""

from typing import Any

import pytest

from fedbucket.deployment.self_hosted.retention import list_removable_updates, prune
from fedbucket.protocol import keys
from fedbucket.protocol.errors import NotFound
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.render.page import render
from tests.support.federations.arithmetic import FIRST, trained_weights, update_file
from tests.support.federations.federation import Federation
from tests.support.reports.report_runs import Page
from tests.support.settings import CLIENTS, PRIVATE, federation_settings
from tests.support.stores.buckets import contents

ACCURACY = {"alder": 0.5, "birch": 0.75, "cedar": 1.0}


def run_with_incidents() -> Federation:
    """Return a run with a rejection, a withdrawal and an absence, whose clients share their metrics."""
    federation = Federation(
        federation_settings(metrics={"share": "open"}),
        metrics=lambda client, round_: {"accuracy": ACCURACY[client] - 0.1 * round_, "auc": 0.5},
    )
    # These actions replace a client's normal answer in a round. Uploading None is a withdrawal.
    federation.overrides = {
        ("alder", 0): lambda: federation.upload("alder", 0, b"garbage"),
        ("birch", 1): lambda: federation.upload("birch", 1, None),
        ("cedar", 2): lambda: None,
    }
    return federation.run()


def page_of(federation: Federation) -> Page:
    return Page(render(*read_bucket(federation.parent_bucket, "orchard")))


def test_rounds_record_cohorts_and_incidents() -> None:
    summary, lines = read_bucket(run_with_incidents().parent_bucket, "orchard")
    assert summary["rounds"] == 3
    assert summary["clients"] == list(CLIENTS)
    assert summary["finished"]["reason"] == "rounds"
    assert [line["cohort"] for line in lines] == [["birch", "cedar"], ["alder", "cedar"], ["alder", "birch"]]
    assert [line["rejected"] for line in lines] == [{"alder": "not-safetensors"}, {}, {}]
    assert [line["withdrawn"] for line in lines] == [[], ["birch"], []]
    assert [line["absent"] for line in lines] == [[], [], ["cedar"]]
    # Birch and cedar are weighted by their 50 and 7 declared examples.
    weighted_accuracy = (0.75 * 50 + 1.0 * 7) / (50 + 7)
    assert lines[0]["shared_mean"]["accuracy"] == pytest.approx(weighted_accuracy)
    for line in lines:
        assert line["norms"].keys() == set(line["cohort"])
        assert line["relative_change"] > 0


def test_unreadable_update_does_not_prevent_the_report() -> None:
    federation = Federation(federation_settings(privacy=PRIVATE | {"unit": "example"})).run()
    federation.parent_bucket.closed = {str(keys.Answer("orchard", "cedar", 2))}  # reading this key is denied
    summary, lines = read_bucket(federation.parent_bucket, "orchard")
    assert summary["rounds"] == 3
    assert len(lines) == 3


def test_unverified_device_of_an_earlier_round_is_reported() -> None:
    bucket = Federation(federation_settings(privacy=PRIVATE | {"unit": "example"})).run().parent_bucket
    # The stored formats call an unverified device "unshown".
    update = update_file(FIRST, "alder", 0, privacy='{"unshown_device": "cuda"}')
    bucket.replace(str(keys.Answer("orchard", "alder", 0)), update)
    summary, _ = read_bucket(bucket, "orchard")
    assert summary["privacy"]["unshown_devices"] == {"alder": "cuda"}


def test_byte_counts_survive_pruning() -> None:
    federation = run_with_incidents()
    bucket = federation.parent_bucket
    _, lines_before = read_bucket(bucket, "orchard")
    before = [line["bytes"] for line in lines_before]
    sizes = {info.key: info.size for info in bucket.list("orchard/")}
    updates = [sizes[f"orchard/updates/{client}/000000.safetensors"] for client in CLIENTS]
    model = sizes["orchard/public/models/000000.safetensors"]
    assert before[0] == {"model_down": 3 * model, "updates_up": sum(updates)}
    for round_, removable in list_removable_updates(bucket, "orchard", before=2).items():
        prune(bucket, "orchard", round_, removable)
    _, lines_after = read_bucket(bucket, "orchard")
    assert [line["bytes"] for line in lines_after] == before


def test_times_are_those_of_the_stores_clock() -> None:
    federation = Federation().start()
    federation.offline = {"birch", "cedar"}
    federation.clock.advance(5)
    federation.deliver_all()
    federation.clock.advance(20)
    federation.upload("birch", 0, update_file(trained_weights(FIRST, "birch", 0), "birch", 0))
    federation.upload("cedar", 0, update_file(trained_weights(FIRST, "cedar", 0), "cedar", 0))
    federation.clock.advance(3)
    federation.deliver_all()
    summary, (line,) = read_bucket(federation.parent_bucket, "orchard")
    assert summary["seconds"] == line["seconds"]["total"] == 5 + 20 + 3
    spans = {(step, client): (start, end) for step, client, start, end in line["spans"]}
    assert spans["answer", "alder"] == (0, 5)
    assert spans["answer", "birch"] == (0, 25)
    assert spans["record", "birch"] == (25, 28)


def test_client_left_out_by_the_strategy_counts_as_answered() -> None:
    clients = ("alder", "birch", "cedar", "damson", "elder")
    krum = {"name": "multi-krum", "byzantine": 1}
    federation = Federation(federation_settings(clients, rounds=1, quorum=5, strategy=krum)).run()
    _, (line,) = read_bucket(federation.parent_bucket, "orchard")
    assert len(line["left_out"]) == 1
    assert {client for step, client, _, _ in line["spans"] if step == "answer"} == set(clients)


def test_copied_bucket_with_meaningless_times_has_a_page() -> None:
    federation = Federation().run()
    # Rewrite the objects in reverse order of their keys, so that their times no longer follow the rounds.
    for key in sorted((info.key for info in federation.parent_bucket.list("")), reverse=True):
        federation.clock.advance(1)
        federation.parent_bucket.replace(key, federation.parent_bucket.read(key))
    assert page_of(federation).open == []  # no HTML element is left unclosed
    summary, lines = read_bucket(federation.parent_bucket, "orchard")
    assert summary["seconds"] is None
    for line in lines:
        assert all(end >= start for _, _, start, end in line["spans"])
        assert all(seconds >= 0 for seconds in line["seconds"].values())


@pytest.mark.lengthy
def test_page_shows_and_labels_shared_metrics() -> None:
    text = page_of(run_with_incidents()).text
    assert "by round, as reported by the sites" in text
    assert "weighted by their declared examples" in text
    assert "Source The shared bucket alone." in text
    rows = {row[0]: row for row in page_of(run_with_incidents()).rows}
    assert rows["round"][2:4] == ["shared AUC", "shared accuracy"]
    assert rows["1"][2:4] == ["0.500", "78.1 %"]  # birch's 75 % on 50 examples, and cedar's 100 % on 7


def test_page_without_metrics_explains_the_missing_test_set() -> None:
    text = page_of(Federation().run()).text
    assert "The coordinator’s bucket holds no test set." in text
    assert "had no common test set" not in text


def test_private_page_states_the_agreement_not_the_spending() -> None:
    federation = Federation(federation_settings(rounds=2, privacy=PRIVATE)).run()
    text = page_of(federation).text
    assert "ε = 8 and δ = 1e-5 for replacing all data of one site" in text
    assert "What each site has spent is in its own ledger" in text
    assert "the noise in the average of all 3 sites has an L2 norm of about" in text
    assert "An agreement is not a proof" in text


def test_unfinished_page_shows_progress() -> None:
    federation = Federation().start()
    assert "No round has closed yet." in page_of(federation).text
    federation.deliver_until(keys.Model("orchard", 2))
    text = page_of(federation).text
    assert "Not finished: 2 of 3 rounds so far" in text


def test_unstarted_federation_is_an_error() -> None:
    federation = Federation()
    federation.parent_bucket.create("orchard/public/federation.json", federation.settings.to_bytes())
    with pytest.raises(NotFound, match="was not started"):
        read_bucket(federation.parent_bucket, "orchard")


def test_reporting_changes_nothing() -> None:
    bucket = run_with_incidents().parent_bucket
    attempts_before: list[Any] = list(bucket.attempts)  # every attempt to create an object
    contents_before = contents(bucket)
    read_bucket(bucket, "orchard")
    assert bucket.attempts == attempts_before
    assert contents(bucket) == contents_before


def test_answer_names_its_sites_and_a_trained_model() -> None:
    summary, lines = read_bucket(run_with_incidents().parent_bucket, "orchard")
    assert "model after round 2 of 3, 2 of 3 sites reported" in render(summary, lines)
    for line in lines[1:]:
        line.update(shared_mean={}, shared_metrics={})
    assert "For the model after" not in render(summary, lines)
