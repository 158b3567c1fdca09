"""How long the report page of a large run takes to load: `python -m benchmarks.page --json OUT`. It needs Chromium.

The run is synthetic, with the same records as a real run: one client is absent from each round, each model's metrics
have confidence intervals, and each client has a privacy ledger. The page is opened several times, each in a new tab.
"""

from pathlib import Path
from shutil import which
from statistics import median
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from benchmarks import require_modules
from benchmarks.printing import publish
from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.local.comparison import Comparison, to_summary_entries
from fedbucket.protocol.records import Summary
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.reports.content.lines import Span, count_transferred_bytes, privacy_of, round_line
from fedbucket.reports.render.page import render

if TYPE_CHECKING:
    from playwright.sync_api import Browser

CHROMIUM = which("chromium") or which("google-chrome")

_LOADS = 5
_MODEL_BYTES = 4_000_000
_GROUPS = 20  # groups of test rows, from which a comparison computes its intervals
_LOAD_TIME_SCRIPT = "performance.getEntriesByType('navigation')[0].loadEventEnd"  # ms since the navigation began


def _settings(clients: int, rounds: int) -> FederationSettings:
    content = {
        "name": "large",
        "rounds": rounds,
        "round": {"quorum": 2, "deadline": "10m"},
        "train": {"learning_rate": 0.1},
        "privacy": {
            "mechanism": "ornstein-uhlenbeck",
            "unit": "example",
            "epsilon": 4.0,
            "delta": 1e-5,
            "clip_norm": 1.0,
        },
        "client": [{"id": f"hospital-{number:03d}", "examples": 500} for number in range(clients)],
    }
    return validate(FederationSettings, content, "large")


def _line(settings: FederationSettings, round_: int) -> dict[str, Any]:
    """Return the line of rounds.jsonl for a round in which two clients train at a time, for a second each."""
    absent = settings.roster[round_ % len(settings.roster)]
    present = [client for client in settings.roster if client != absent]
    round_seconds = len(present) / 2
    start = round_ * round_seconds
    training_end = start + round_seconds
    # Each span is (step, client, start, end), in seconds since the run started.
    spans: list[Span] = [("aggregate", None, training_end, training_end + 0.1)]
    for number, client in enumerate(present):
        earlier_pairs = number // 2
        end = start + earlier_pairs + 1
        spans += [("train", client, end - 1, end), ("record", client, end, end + 0.01)]
    summary = Summary(
        federation=settings.name,
        round=round_,
        averaged=tuple(present),
        rejected={},
        withdrawn=(),
        absent=(absent,),
        num_examples=500 * len(present),
        norms={client: 1 + number / 100 for number, client in enumerate(present)},
        relative_change=1 / (round_ + 1),
        metrics={},
        client_metrics={},
        best=None,
        stale_rounds=0,
        void_rounds=0,
        finished=None,
    )
    accuracy = 0.9 - 0.5 / (round_ + 1)
    traffic = count_transferred_bytes(_MODEL_BYTES, [_MODEL_BYTES] * len(present))
    return round_line(summary, _scores(accuracy).metrics, traffic, spans, unmasking=None)


def _scores(accuracy: float) -> Scores:
    """Return scores with this accuracy. The jackknife values vary slightly, so that the page shows an interval."""
    middle_group = _GROUPS / 2
    offsets = [(group - middle_group) / 1000 for group in range(_GROUPS)]
    jackknife = tuple({"accuracy": accuracy + offset} for offset in offsets)
    return Scores(rows=500, metrics={"accuracy": accuracy}, partial=jackknife)


def _summary(settings: FederationSettings) -> dict[str, Any]:
    constant = ConstantScores(**_scores(0.1).model_dump(), answer="majority class")
    # Scores are keyed by the name of their test set. The common test set has the name "".
    alone = {}
    for number, client in enumerate(settings.roster):
        accuracy = 0.4 + number / 1000  # slightly different for each client
        alone[client] = {"": _scores(accuracy)}
    comparison = Comparison(
        constant={"": constant}, federated={"": _scores(0.9)}, pooled={"": _scores(0.95)}, alone=alone
    )
    spending = {"epsilon_spent": 3.99, "epsilon_budget": 4.0, "delta": 1e-5}
    return {
        "name": settings.name,
        "planned_rounds": settings.rounds,
        "clients": settings.roster,
        **to_summary_entries(comparison, settings.roster),
        "privacy": privacy_of(settings) | {"by_client": dict.fromkeys(settings.roster, spending)},
        "declared_examples": {entry.id: entry.examples for entry in settings.client},
        "finished": {"reason": "rounds", "round": settings.rounds},
    }


def measure(browser: "Browser", clients: int, rounds: int) -> dict[str, Any]:
    """Return the size and the loading time of the report page, for a run with these numbers of clients and rounds."""
    settings = _settings(clients, rounds)
    summary = _summary(settings)
    round_lines = [_line(settings, round_) for round_ in range(rounds)]
    page = render(summary, round_lines)
    loads = []
    with TemporaryDirectory() as folder:
        file = Path(folder) / "report.html"
        file.write_text(page, encoding="utf-8")
        for _ in range(_LOADS):
            with browser.new_page() as tab:
                tab.goto(file.as_uri())
                loads.append(round(tab.evaluate(_LOAD_TIME_SCRIPT)))
    return {
        "clients": clients,
        "rounds": rounds,
        "bytes": len(page.encode()),
        "median_ms": median(loads),
        "ms": loads,
        "chromium": browser.version,
    }


@click.command()
@click.option("--clients", default=100, show_default=True)
@click.option("--rounds", default=100, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(clients: int, rounds: int, out: Path | None) -> None:
    """Measure, and print JSON."""
    require_modules("dev", "playwright")
    from playwright.sync_api import sync_playwright  # the tests import this module even without Playwright

    if CHROMIUM is None:
        raise click.ClickException("expected chromium or google-chrome on the PATH: apt-get install chromium")
    with sync_playwright() as driver, driver.chromium.launch(executable_path=CHROMIUM) as browser:
        publish(measure(browser, clients, rounds), out)


if __name__ == "__main__":
    main()
