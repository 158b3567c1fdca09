"""Follow the recipe in docs/development.md for adding a kind of model, in a copy of the package.

KIND and PROPOSAL are the new modules, and SECTION declares their settings. PROGRAM then uses the model in that copy.
"""

import json

import pytest

from tests.repository.recipes.copies import Copy

FOLDER = "fedbucket/table_models/means"
REQUEST = "table_models.means.proposal:MeansRequest"
TABLE_OF_KINDS = "fedbucket/learners/kinds.py"
SETTINGS = "fedbucket/protocol/settings/tables/models.py"

KIND = '''"""Predicts the class frequencies at each level of the first category."""

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.sums import FIT, SumRound
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.learner import FITTED_ROUNDS, SumLearner
from fedbucket.learners.results.exhibits import Axis, DotPlot, Figure, Mark
from fedbucket.learners.results.stored_tables import ResultTable, tables_in
from fedbucket.learners.results.study import Answer


def first_category(table):
    """Return the name and the declaration of the table's first categorical feature."""
    return next((name, column) for name, column in table.features.items() if isinstance(column, Category))


@dataclass(frozen=True)
class Frequencies:
    table: Table
    counts: np.ndarray

    def outputs(self, rows):
        name, _ = first_category(self.table)
        counts_by_level = np.maximum(self.counts, 0)  # noise can make a count negative
        counts = counts_by_level[rows[name]] + self.table.means.smoothing
        return counts / counts.sum(axis=1, keepdims=True)


class CountingLearner(SumLearner):
    @cached_property
    def shape(self):
        _, category = first_category(self.study.table)
        level_count = len(category.levels) + 1  # one more for values that are not among the levels
        return level_count, len(self.study.table.classes)

    @cached_property
    def plan(self):
        cell_count = int(np.prod(self.shape))
        budget_share = 1 / self.study.rounds
        return (SumRound(FIT, cell_count, budget_share),) * self.study.rounds

    def initial_state(self):
        return {"model.counts": np.zeros(self.shape), FITTED_ROUNDS: np.zeros(1)}

    def sum_rows(self, round_, state, rows):
        table = self.study.table
        name, _ = first_category(table)
        _, class_count = self.shape
        # Each row's index in the flattened matrix of levels by classes.
        cells = rows.values[name] * class_count + rows.values[table.target]
        return np.bincount(cells, rows.weights, self.plan[round_].size)

    def step(self, round_, state, total):
        if total is None:  # the round closed without a sum
            return {}
        counts = state["model.counts"] + total.values.reshape(self.shape)
        return {"model.counts": counts, FITTED_ROUNDS: state[FITTED_ROUNDS] + 1}


class MeansKind(SumKind):
    @classmethod
    def make_learner(cls, study):
        return CountingLearner(study)

    @classmethod
    def read_predictor(cls, table, state):
        return Frequencies(table, state["model.counts"])

    def read_results(self, store, round_):
        _, category = first_category(self.table)
        counts = self.read_model(store, round_).predictor.counts
        rows = tuple((level, *class_counts) for level, class_counts in zip(category.levels, counts.tolist()))
        table = ResultTable(name="counts", title="Rows by level", columns=("level", *self.table.classes), rows=rows)
        return {"tables": [table.model_dump(mode="json")]}

    def present(self, fields):
        result = super().present(fields)
        tables = tables_in(fields)
        if not tables:  # as in a review, which asks only for the title
            return result

        first_class_counts = {level: count for level, count, *_ in tables[0].rows}
        marks = tuple((level, (Mark(count),)) for level, count in first_class_counts.items())
        dots = DotPlot("First class", Axis("Rows"), ("rows",), marks)
        figure = Figure("first", "Rows of a class", (dots,))
        top_level = max(first_class_counts, key=first_class_counts.get)
        answer = Answer("The first class is most frequent at ", top_level, ".")
        return replace(result, answer=answer, exhibits=(*result.exhibits, figure))
'''

PROPOSAL = '''"""The request for class frequencies."""

from dataclasses import dataclass

from fedbucket.table_models.proposals.options import Option
from fedbucket.table_models.proposals.prediction import PredictionRequest


@dataclass(frozen=True)
class MeansRequest(PredictionRequest):
    title = "Class frequencies"
    options = (Option("--smoothing", "smoothing", "Rows to add to each class.", "ROWS", float),)

    smoothing: float = 1.0

    @property
    def section(self):
        return {"smoothing": self.smoothing}
'''

SECTION = """class Means(Document):
    smoothing: float = Field(1.0, gt=0)


"""

PROGRAM = """
import json
from pathlib import Path
from fedbucket.protocol.settings import read_federation
from tests.support.studies.member_folders import TABLE, MemberFolders, read_json, run, text

def succeed(*arguments):
    result = run(*arguments)
    assert result.exit_code == 0, (arguments, result.output, result.exception)
    return result.stdout

rows = []
for number in range(400):
    ward = "east" if number % 2 else "west"
    is_ill = ward == "east" or number % 10 == 0
    outcome = "ill" if is_ill else "well"
    rows.append(f"{ward},{number % 7},{outcome}")
for site, own_rows in (("a", rows), ("b", rows[20:])):
    Path(f"{site}.csv").write_text("ward,days,outcome\\n" + "\\n".join(own_rows))
succeed("new", "toy", "--from", "a.csv", "b.csv", "--model", "means", "--smoothing", "1000")
succeed("check", "toy/clients/a.toml")
printed = succeed("run", "toy/federation.toml", "--rounds", "2", "--out", "run", "--simulate")
succeed("export", "run", "--to", "csv")
succeed("export", "run", "--to", "svg")
local = {
    "figure": Path("run/svg/first.svg").read_text(),
    "help": succeed("new", "--help-all"),
    "setting": read_federation(Path("toy/federation.toml")).table.means.smoothing,
    "invalid": text(run("new", "bad", "--from", "a.csv", "--model", "means", "--smoothing", "0")),
    "misplaced": text(run("new", "bad", "--from", "a.csv", "--smoothing", "2")),
    "printed": printed,
    "scores": json.loads(Path("run/summary.json").read_text())["by_client"]["a"]["metrics"],
    "predicted": succeed("predict", "run", "a.csv"),
    "page": Path("run/report.html").read_text(),
    "csv": Path("run/csv/counts.csv").read_text(),
}

Path("grove").mkdir()
grove = MemberFolders(Path("grove").resolve())
grove.start(table=TABLE | {"model": "means", "means": {"smoothing": 3.0}}, rounds=1)
review = text(grove.approve("alder"))
grove.approve("birch")
grove.step(4)
succeed("verify", grove.bucket.url)
succeed("report", grove.file("alder"), "--out", "study.html")
consortium = {
    "review": review,
    "finished": read_json("status", grove.bucket.url)["finished"],
    "evaluation": read_json("client", "evaluate", grove.file("alder")),
    "predicted": succeed("predict", grove.file("birch"), grove.file("birch").with_name("rows.csv")),
    "page": Path("study.html").read_text(),
}
print(json.dumps([local, consortium]))
"""


@pytest.mark.slow
def test_new_model_needs_one_folder_and_two_edits(tmp_path):
    copy = Copy(tmp_path)
    copy.add(f"{FOLDER}/__init__.py", "")
    copy.add(f"{FOLDER}/kind.py", KIND)
    copy.add(f"{FOLDER}/proposal.py", PROPOSAL)
    copy.edit(
        TABLE_OF_KINDS,
        ('    "trees": ', '    "means": "table_models.means.kind:MeansKind",\n    "trees": '),
        ("REQUESTS: Mapping[str, str] = {", f'REQUESTS: Mapping[str, str] = {{"means": "{REQUEST}",'),
    )
    copy.edit(
        SETTINGS,
        ("MODELS: dict", f"{SECTION}MODELS: dict"),
        ('    "glm": ', '    "means": ModelEntry(("classification",), section=Means),\n    "glm": '),
    )
    assert {path for path in copy.touched if not path.startswith(FOLDER)} == {TABLE_OF_KINDS, SETTINGS}

    local, consortium = json.loads(copy.run(PROGRAM))

    assert "Class frequencies:\n  --smoothing ROWS" in local["help"]
    assert local["setting"] == 1000
    assert "--smoothing: expected greater than 0" in local["invalid"]
    assert "--smoothing needs --model means" in local["misplaced"]
    _header, *predicted_lines = local["predicted"].splitlines()
    predictions = [line.split(",") for line in predicted_lines]
    probabilities = [float(probability) for _label, probability, *_ in predictions]
    # Without the smoothing, some probabilities would be near 0 or 1, because no row in the east is well.
    assert min(probabilities) > 0.3
    assert max(probabilities) < 0.7
    assert min(local["scores"][model]["auc"] for model in ("federated", "alone", "pooled")) > 0.8
    assert local["scores"]["constant"]["auc"] == 0.5
    labels = [label for label, *_ in predictions]
    assert labels[:2] == ["well", "ill"]
    assert "The first class is most frequent at west." in local["printed"]
    # A local report leads with the comparison of models, so only the consortium's emphasises the model's own answer.
    assert "The first class is most frequent at west.</p>" in local["page"]
    assert "The first class is most frequent at <b>" in consortium["page"]
    for page in (local["page"], consortium["page"]):
        assert "Rows by level" in page
        assert 'aria-label="First class.' in page
    assert local["figure"].count("<circle") == 2
    assert local["csv"].startswith("level,")
    assert "with the means model" in consortium["review"]
    assert consortium["finished"] == "rounds"
    assert consortium["evaluation"]["federated"]["rows"] == consortium["evaluation"]["alone"]["rows"] > 0
    assert "probability_" in consortium["predicted"]
