"""Usual and unusual runs for report pages, and a parser of those pages.

A run is a pair of made-up records: the content of summary.json, and the lines of rounds.jsonl.
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Mapping, Sequence
from html.parser import HTMLParser
from statistics import fmean
from typing import Any

from fedbucket.learners.results.scores import is_error
from fedbucket.reports.render.page import render

Json = dict[str, Any]
VOID_ELEMENTS = {"meta", "br", "hr", "img", "link", "input"}  # HTML elements without an end tag
UNSCORED: Json = {"metrics": {"federated": None, "pooled": None, "alone": {}}, "gains": {}, "by_client": {}}
SPLIT = "each site holds five of the ten classes"
DP = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "adjacency": "add-or-remove"}


def names(amount: int) -> list[str]:
    return [f"client-{index:02d}" for index in range(1, amount + 1)]


def make_rounds(
    clients: Sequence[str], amount: int, seed: int = 0, size: int = 2624, void: Sequence[int] = ()
) -> list[Json]:
    """Return the lines of rounds.jsonl for `amount` rounds, with the timings of a run on two cores.

    Args:
        size: the size of a model, in bytes.
        void: the numbers of the void rounds.
    """
    rng = random.Random(seed)
    clock = 0.2
    rounds = []
    bytes_per_client = {"model_down": size, "updates_up": size, "receipts": 900}
    for number in range(amount):
        spans, clock = make_spans(clients, clock, rng)
        _, _, round_start, _ = spans[0]
        _, _, _, round_end = spans[-1]
        # A noisy learning curve that rises towards 0.931, the final accuracy in `make_summary`.
        rounds_done = number + 1
        shortfall = 0.6 * math.exp(-6 * rounds_done / amount)
        jitter = rng.uniform(-0.006, 0.006)
        accuracy = 0.931 - shortfall + jitter
        rounds.append(
            {
                "round": number,
                "void": number in void,
                "cohort": [] if number in void else list(clients),
                "absent": [],
                "withdrawn": [],
                "rejected": {},
                "metrics": {"accuracy": accuracy},
                "shared_metrics": {},
                "norms": {client: rng.uniform(0.3, 0.6) for client in clients},
                "relative_change": 0.4 / rounds_done,
                "bytes": {kind: byte_count * len(clients) for kind, byte_count in bytes_per_client.items()},
                "seconds": {"train": 1.2, "total": round_end - round_start},
                "spans": spans,
            }
        )
    rounds[-1] |= {"metrics": {"accuracy": 0.931}}
    for number in void:  # a void round keeps the previous model
        rounds[number] |= {"metrics": rounds[number - 1]["metrics"], "relative_change": 0.0}
    return rounds


def make_spans(clients: Sequence[str], clock: float, rng: random.Random) -> tuple[list[list[Any]], float]:
    """Return the spans of a round that starts at time `clock`, and the time at which the next round starts.

    A span is [step, client, start, end]. Two clients train at a time.
    """
    spans: list[list[Any]] = [["publish", None, clock, clock + 0.02]]
    free_at = [clock + 0.03, clock + 0.03]  # the time at which each of the two workers is free
    for client in clients:
        worker = free_at.index(min(free_at))
        end = free_at[worker] + rng.uniform(0.08, 0.22)
        spans += [["train", client, free_at[worker], end], ["record", client, end, end + 0.01]]
        free_at[worker] = end
    clock = max(free_at) + 0.01
    spans += [["aggregate", None, clock, clock + 0.05], ["evaluate", None, clock + 0.05, clock + 0.12]]
    return spans, clock + 0.13


def gain(value: float, half: float = 0.02) -> Json:
    """Return the federated model's gain over a baseline, with an interval of half-width `half`."""
    return {"gain": value, "low": value - half, "high": value + half}


def make_summary(clients: Sequence[str], rounds: Sequence[Mapping[str, Any]], **changed: Any) -> Json:
    rng = random.Random(1)
    alone = {client: rng.uniform(0.41, 0.55) for client in clients}
    summary: Json = {
        "name": "digits",
        "date": "2026-03-09",
        "version": "0.1.0",
        "rounds": len(rounds),
        "clients": list(clients),
        "test_examples": 449,
        "constant": "majority class",
        "task": "federation/task.py",
        **comparison_fields(
            federated={"accuracy": 0.931, "auc": 0.994},
            alone={"accuracy": alone, "auc": dict.fromkeys(clients, 0.81)},
            pooled={"accuracy": 0.95, "auc": 0.997},
            constant={"accuracy": 0.102, "auc": 0.5},
        ),
        "privacy": {"mechanism": "none"},
        "seconds": 41.2,
        "settings_sha256": "5e" * 32,
        "model_sha256": "a7" * 32,
        "finished": {"reason": "rounds", "round": len(rounds)},
        "data_split": SPLIT,
        "seed": 0,
    }
    return summary | changed


def comparison_fields(
    federated: Mapping[str, float],
    alone: Mapping[str, Mapping[str, float]],
    pooled: Mapping[str, float],
    constant: Mapping[str, float],
    half: float = 0.02,
    rows: int = 449,
) -> Json:
    """Return the fields of summary.json that compare models. Every client is scored on the common test set.

    Args:
        alone: the scores of the local-only models, by metric and client.
        half: the half-width of each interval.
    """
    first_metric = next(iter(alone))
    clients = list(alone[first_metric])
    alone_by_client = {client: {name: values[client] for name, values in alone.items()} for client in clients}
    signs = {name: -1 if is_error(name) else 1 for name in federated}  # so that a positive gain is always better
    mean_alone = {name: fmean(scores.values()) for name, scores in alone.items()}
    baselines = {"pooled": pooled, "constant": constant, "alone": mean_alone}

    def gains(over: Mapping[str, float]) -> Json:
        by_metric = {}
        for name in federated:
            improvement = signs[name] * (federated[name] - over[name])
            by_metric[name] = gain(improvement, half)
        return by_metric

    return {
        "metrics": {"federated": federated, "pooled": pooled, "constant": constant, "alone": alone_by_client},
        "gains": {model: gains(values) for model, values in baselines.items()},
        "by_client": {
            client: {
                "rows": rows,
                "own": False,  # whether the scores come from the client's own rows
                "gains": gains(alone_by_client[client]),
                "metrics": {
                    "constant": constant,
                    "alone": alone_by_client[client],
                    "federated": federated,
                    "pooled": pooled,
                },
            }
            for client in clients
        },
    }


def make_privacy(clients: Sequence[str], epsilon: float = 4.0, spent: Sequence[float] = (3.991,)) -> Json:
    """Return the privacy section of summary.json. The clients take their spent ε from `spent` in rotation."""
    by_client = {
        client: {"epsilon_spent": spent[index % len(spent)], "epsilon_budget": epsilon, "delta": 1e-5}
        for index, client in enumerate(clients)
    }
    return DP | {"epsilon": epsilon, "delta": 1e-5, "clip_norm": 1.0, "by_client": by_client}


def plain() -> tuple[Json, list[Json]]:
    rounds = make_rounds(names(10), 40)
    return make_summary(names(10), rounds), rounds


def private() -> tuple[Json, list[Json]]:
    """Return a run with DP that has void rounds, a round without timings, and clients that miss rounds."""
    rounds = make_rounds(names(10), 40, void=(7, 12, 13))
    rounds[3] |= {"absent": ["client-03"], "cohort": [name for name in names(10) if name != "client-03"]}
    rounds[9] |= {"withdrawn": ["client-02"], "rejected": {"client-05": "non-finite"}, "cohort": names(10)[5:]}
    rounds[9] |= {"left_out": ["client-04"]}
    rounds[11] |= {"seconds": {}, "spans": []}
    for line in rounds:
        line["shared_metrics"] = {"client-01": {"accuracy": 0.7}, "client-02": {"accuracy": 0.6}}
    return make_summary(names(10), rounds, privacy=make_privacy(names(10))), rounds


def masked() -> tuple[Json, list[Json]]:
    """Return a run with secure aggregation and shared noise, in which unmasking had faults in two rounds."""
    clients = names(5)
    rounds = make_rounds(clients, 6, void=(2,))
    for line in rounds:
        answer_seconds = {client: 0.2 + 0.1 * index for index, client in enumerate(clients)}
        line["norms"] = {}
        line["unmasking"] = {"counted": clients[:4], "seconds": answer_seconds, "void_because": None}
    rounds[2]["unmasking"] |= {"void_because": "shares", "disputes": [["client-02", "client-04"]], "counted": []}
    rounds[4]["unmasking"] |= {"refused": ["client-05"], "faulty": ["client-03"]}
    privacy = make_privacy(clients, epsilon=2.0, spent=(1.999,))
    for spending in privacy["by_client"].values():
        spending["epsilon_spent_if_masks_fail"] = 4.1
    privacy |= {"epsilon_if_masks_fail": 4.1234, "secure_aggregation": {"colluding": 1}}
    return make_summary(clients, rounds, privacy=privacy), rounds


def unscored() -> tuple[Json, list[Json]]:
    clients = names(3)
    rounds = [line | {"metrics": {}} for line in make_rounds(clients, 12)]
    return make_summary(clients, rounds, **UNSCORED, data_split=None), rounds


def hostile() -> tuple[Json, list[Json]]:
    """Return a run whose names contain HTML or are very long."""
    clients = [
        "<script>alert(1)</script>",
        'x" onload="alert(2)',
        "university-hospital-of-the-far-north-campus-b",
        "&amp;",
    ]
    rounds = make_rounds(clients, 6)
    rounds[1] |= {"rejected": {clients[0]: "<b>bad</b>"}, "cohort": clients[1:]}
    split = "<img src=x onerror=alert(3)>"
    summary = make_summary(
        clients, rounds, name="<script>alert(0)</script>", data_split=split, privacy=make_privacy(clients)
    )
    return summary, rounds


def many_clients() -> tuple[Json, list[Json]]:
    rounds = make_rounds(names(100), 100, size=4_000_000, void=(50,))
    spent = [1.2, 2.4, 3.3, 3.991]
    return make_summary(names(100), rounds, privacy=make_privacy(names(100), spent=spent)), rounds


def single() -> tuple[Json, list[Json]]:
    rounds = make_rounds(names(1), 1)
    alone = {"accuracy": {"client-01": 0.929}}
    scores = comparison_fields({"accuracy": 0.931}, alone, pooled={"accuracy": 0.929}, constant={"accuracy": 0.1})
    return make_summary(names(1), rounds, **scores), rounds


def unstarted() -> tuple[Json, list[Json]]:
    return make_summary(names(4), []) | {"rounds": 30, "finished": None, "seconds": None} | UNSCORED, []


def regression() -> tuple[Json, list[Json]]:
    """Return a regression run, scored by MAE and r². One client's local-only model beats the federated model."""
    clients = ["north", "south", "valley"]
    rounds = make_rounds(clients, 15)
    for round_, line in enumerate(rounds):
        line["metrics"] = {"mae": 1.62 + 3 * math.exp(-round_), "r2": 0.71 - 4 * math.exp(-1.2 * round_)}
    alone = {"mae": {"north": 1.95, "south": 2.31, "valley": 1.55}, "r2": {"north": 0.6, "south": 0.44, "valley": 0.74}}
    federated = rounds[-1]["metrics"]
    pooled = {"mae": 1.58, "r2": 0.73}
    constant = {"mae": 3.4, "r2": -0.001}
    scores = comparison_fields(federated, alone, pooled, constant, half=0.06, rows=212)
    for client, rows in zip(clients, (140, 61, 38), strict=True):
        scores["by_client"][client] |= {"rows": rows, "own": True}
    return make_summary(clients, rounds, **scores, constant="mean", test_examples=212), rounds


def untrained() -> tuple[Json, list[Json]]:
    """Return a run in which every round was void, so that the model was never trained."""
    rounds = make_rounds(names(3), 3, void=(0, 1, 2))
    for line in rounds:
        line |= {"rejected": dict.fromkeys(names(3), "non-finite"), "metrics": {"accuracy": 0.56}, "norms": {}}
    return make_summary(names(3), rounds, finished={"reason": "void", "round": 3}, planned_rounds=20), rounds


def evenly_spread() -> tuple[Json, list[Json]]:
    """Return a run with evenly spread data, in which the clients' gains are not statistically significant."""
    clients = names(10)
    alone = {client: 0.9 + 0.003 * index for index, client in enumerate(clients)}
    rounds = make_rounds(clients, 40)
    scores = comparison_fields(
        {"accuracy": 0.926}, {"accuracy": alone}, pooled={"accuracy": 0.94}, constant={"accuracy": 0.1}, half=0.03
    )
    return make_summary(clients, rounds, **scores), rounds


RUNS = {
    "plain": plain,
    "private": private,
    "unscored": unscored,
    "hostile": hostile,
    "crowd": many_clients,
    "single": single,
    "unstarted": unstarted,
    "regression": regression,
    "level": evenly_spread,
    "untrained": untrained,
    "masked": masked,
}


class Page(HTMLParser):
    """A page's text, tables and figures. Parsing asserts that elements are closed in order.

    Attributes:
        open: the tags that have not been closed yet.
        rows: the texts in each table row.
        elements: each element's tag, its attributes, and the number of SVG elements around it.
    """

    def __init__(self, source: str) -> None:
        super().__init__()
        self.source = source
        self.open: list[str] = []
        self.texts: list[str] = []
        self.rows: list[list[str]] = []
        self.elements: list[tuple[str, dict[str, str | None], int]] = []
        self.feed(source)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        svg_depth = self.open.count("svg")
        self.elements.append((tag, dict(attrs), svg_depth))
        if tag not in VOID_ELEMENTS:
            self.open.append(tag)
        if tag == "dd":  # separate a definition from its term
            self.texts.append(" ")
        if tag == "tr":
            self.rows.append([])

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        self.handle_endtag(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open, f"</{tag}> closes nothing"
        assert self.open.pop() == tag, f"</{tag}> is out of order"

    def handle_data(self, data: str) -> None:
        if "style" in self.open:
            return
        self.texts.append(data)
        if "tr" in self.open and data.strip():
            self.rows[-1].append(re.sub(r"\s+", " ", data.strip()))

    @property
    def text(self) -> str:
        return re.sub(r"\s+", " ", "".join(self.texts))

    @property
    def figures(self) -> list[dict[str, str | None]]:
        """The attributes of the figures that a screen reader announces, which excludes the marks in tables."""
        outermost = [attrs for tag, attrs, depth in self.elements if tag == "svg" and depth == 0]
        return [attrs for attrs in outermost if attrs.get("aria-hidden") != "true"]

    def attributes(self, name: str) -> list[str]:
        return [attrs[name] or "" for _, attrs, _ in self.elements if name in attrs]


def page(run: tuple[Json, list[Json]]) -> Page:
    return Page(render(*run))


def page_with_changes(run: tuple[Json, list[Json]], **values: Any) -> Page:
    """Return the page of a run with these values replaced in its summary."""
    summary, rounds = run
    return page((summary | values, rounds))
