"""Made-up tables, the yardsticks and the timed Python calls. Each runs in a process of its own:

    python calls.py FUNCTION JSON_ARGUMENTS

This file imports no other benchmark, so that another installation of fedbucket can run it.
"""

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np


def make_frame(seed: int, rows: int, columns: int) -> Any:
    """Return a table whose columns are numbers, a sixth of categories, and the outcome `died`."""
    import pandas as pd

    random = np.random.default_rng(seed)
    categories = columns // 6
    data: dict[str, Any] = {}
    for index in range(columns - categories - 1):
        data[f"x{index}"] = random.normal(50, 10, rows).round(2)
    for index in range(categories):
        data[f"c{index}"] = random.choice([f"level{level}" for level in range(5)], rows)
    score = (data["x0"] - 55) / 10 + (data["x1"] - 50) / 20 + (data["c0"] == "level0")
    data["died"] = (random.random(rows) < 1 / (1 + np.exp(-score))).astype(int)
    return pd.DataFrame(data)


def write_sites(seed: int, rows: int, columns: int, files: list[str], pooled: str) -> None:
    """Divide a table among the sites' files, and write all of it into `pooled`."""
    frame = make_frame(seed, rows, columns)
    parts = {file: frame.iloc[number :: len(files)] for number, file in enumerate(files)}
    for file, part in (parts | {pooled: frame}).items():
        write = part.to_excel if file.endswith(".xlsx") else part.to_csv
        write(file, index=False)


def _read(files: list[str]) -> Any:
    import pandas as pd

    parts = [pd.read_excel(file, engine="calamine") if file.endswith(".xlsx") else pd.read_csv(file) for file in files]
    return pd.concat(parts, ignore_index=True)


def _split(frame: Any) -> tuple[Any, Any]:
    inputs = frame.drop(columns="died")
    return inputs.astype({name: "category" for name in inputs if name.startswith("c")}), frame["died"]


def describe(files: list[str]) -> None:
    """The yardstick of the commands that read: pandas reads and describes the files."""
    _read(files).describe(include="all")


def boost(files: list[str]) -> None:
    """The yardstick of a run: scikit-learn fits boosted trees to the pooled files."""
    from sklearn.ensemble import HistGradientBoostingClassifier

    HistGradientBoostingClassifier(random_state=0).fit(*_split(_read(files)))


def _time(work: Callable[[], object]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start


def score_frame(seed: int, rows: int) -> tuple[float, float]:
    """Return the seconds in which the model in runs/study, and boosted trees, score a data frame."""
    from sklearn.ensemble import HistGradientBoostingClassifier

    import fedbucket

    inputs, outcome = _split(make_frame(seed, rows, 30))
    trees = HistGradientBoostingClassifier(random_state=0).fit(inputs, outcome)
    model: Any = fedbucket.load(Path("runs/study/model.safetensors"))
    return _time(lambda: model.predict_proba(inputs)), _time(lambda: trees.predict_proba(inputs))


def simulate(seed: int, rows: int, rounds: int, kind: str) -> tuple[float, float]:
    """Return the seconds of `simulate` at five sites, and of as many full-batch steps in plain PyTorch."""
    import torch
    from torch import nn

    import fedbucket

    torch.manual_seed(seed)
    if kind == "images":
        inputs = torch.randn(rows, 1, 28, 28)
        layers = [nn.Conv2d(1, 8, 5, 2), nn.ReLU(), nn.Conv2d(8, 16, 3, 2), nn.ReLU(), nn.Flatten(), nn.Linear(400, 2)]
    elif kind == "texts":
        inputs = torch.randint(2000, (rows, 32))
        layers = [nn.Embedding(2000, 16), nn.Flatten(), nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, 2)]
    else:
        inputs = torch.randn(rows, 30)
        layers = [nn.Linear(30, 32), nn.ReLU(), nn.Linear(32, 2)]
    first_values = inputs.flatten(1)[:, 0]
    labels = (first_values > first_values.median()).long()
    model = nn.Sequential(*layers)
    loss = nn.CrossEntropyLoss()
    optimizer = torch.optim.Adam(model.parameters())

    def train_plainly() -> None:
        for _ in range(rounds):
            optimizer.zero_grad()
            for part, answers in zip(inputs.chunk(5), labels.chunk(5), strict=True):
                loss(model(part), answers).backward()
            optimizer.step()

    def federate() -> None:
        fedbucket.simulate(model, (inputs, labels), loss, sites=5, rounds=rounds, baselines=False, quiet=True)

    return _time(federate), _time(train_plainly)


if __name__ == "__main__":
    print("\n" + json.dumps(globals()[sys.argv[1]](**json.loads(sys.argv[2]))))
