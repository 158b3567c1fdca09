"""Small table studies with a number, a category and a date, run once per test session."""

import csv
import io
import random
from datetime import date, timedelta
from pathlib import Path

from click.testing import CliRunner

import fedbucket
from fedbucket.ui.cli import main

# For each kind of target: the value of `table.task`, and the TOML that declares the target's column.
TARGETS = {
    "binary": ("classification", '{ kind = "category", levels = ["no", "yes"] }'),
    "multiclass": ("classification", '{ kind = "category", levels = ["low", "mid", "high"] }'),
    "regression": ("regression", '{ kind = "numeric", range = [-50, 200] }'),
}
EVERY_MODEL = [
    *((model, target) for model in ("additive", "mlp") for target in TARGETS),
    ("logistic", "binary"),
    ("linear", "regression"),
]
HEADER = ["id", "age", "dose", "ward", "seen", "outcome"]
# Rows to predict for, with missing, extreme, unknown and malformed cells.
AWKWARD = """id,age,dose,ward,seen
1,30,1.5,north,03.02.2015
2,,,,03.02.2015
3,1e9,-4,attic,1.1.1950
4,NA,?, south ,30.02.2015
5,55.5,2,007,29.02.2016
6,70,0,TRUE,soon
7,20,9,3.0,31.12.2090
"""


def _choose_outcome(risk, target):
    if target == "binary":
        return "yes" if risk > 60 else "no"
    if target == "multiclass":
        if risk > 75:
            return "high"
        return "mid" if risk > 45 else "low"
    return round(risk, 2)


def rows(count, target="binary", seed=0):
    """Yield random rows with the columns of HEADER."""
    draw = random.Random(seed)
    for number in range(count):
        age = round(draw.uniform(20, 90), 1)
        # Three of the levels look like a number or a Boolean, but must be read as categories.
        ward = draw.choice(["north", "south", "007", "true", "3"])
        seen = date(2010, 1, 1) + timedelta(draw.randrange(3650))
        is_dose_missing = draw.random() < 0.2
        dose = "" if is_dose_missing else round(draw.uniform(0, 5), 2)
        ward_effect = 20 if ward == "south" else 0
        year_effect = 2 * (seen.year - 2015)
        missing_dose_effect = 10 if is_dose_missing else 0
        risk = age + ward_effect + year_effect + missing_dose_effect + draw.gauss(0, 10)
        yield [number, age, dose, ward, f"{seen:%d.%m.%Y}", _choose_outcome(risk, target)]


def write_table(path, content):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([HEADER, *content])
    return path


def write_study(folder: Path, model, target, count=1500):
    """Write a study's folder for the clients a and b, with `count` rows each. `target` is a key of TARGETS."""
    task, target_column = TARGETS[target]
    age_range = ", range = [20, 90]"
    dose_range = ", range = [0, 5]"
    seen_range = ", range = [2010-01-01, 2020-01-01]"
    train_section = "train = { learning_rate = 1.0 }"
    dose_if_missing = '"column"' if target == "binary" else "1.0"  # an indicator column, or a fixed value
    if model == "additive":  # it can find ranges by itself, and has no [train] section
        age_range = seen_range = train_section = ""
    declared_examples = count * 85 // 100  # about 80 % of the rows are training rows, and this adds a margin
    (folder / "clients").mkdir(parents=True)
    (folder / "federation.toml").write_text(f"""name = "study"
rounds = {8 if model == "additive" else 2}
round = {{ quorum = 2, deadline = "2h" }}
{train_section}
privacy = {{ mechanism = "ornstein-uhlenbeck", unit = "example", epsilon = 4.0, delta = 1e-5, clip_norm = 1.0 }}
client = [{{ id = "a", examples = {declared_examples} }}, {{ id = "b", examples = {declared_examples} }}]
[table]
task = "{task}"
target = "outcome"
model = "{model}"
[table.columns]
outcome = {target_column}
age = {{ kind = "numeric"{age_range} }}
dose = {{ kind = "numeric", missing = {dose_if_missing}{dose_range} }}
ward = {{ kind = "category", levels = ["north", "south", "007", "true", "3"] }}
seen = {{ kind = "date", format = "%d.%m.%Y"{seen_range} }}
""")
    for seed, client in enumerate("ab"):
        write_table(folder / f"clients/{client}.csv", rows(count, target, seed))
        (folder / f"clients/{client}.toml").write_text(f"""id = "{client}"
data = "{client}.csv"
budget = {{ unit = "example", adjacency = "add-or-remove", epsilon = 5.0, delta = 1e-5 }}
[[agreement]]
federation = "study"
task = "table"
mechanisms = ["ornstein-uhlenbeck"]
max_epsilon = 4.0
""")
    return folder


def run_study(folder: Path, model, target):
    """Run a study, and return the run's folder.

    Only the binary additive model runs with buckets and baselines. All other studies are simulated.
    """
    write_study(folder / "study", model, target)
    simulate = (model, target) != ("additive", "binary")
    fedbucket.run(folder / "study", out=folder / "runs/study", simulate=simulate, baselines=not simulate, quiet=True)
    return folder / "runs/study"


def cli(*arguments, status=0):
    invocation = CliRunner().invoke(main, [str(argument) for argument in arguments], catch_exceptions=False)
    assert invocation.exit_code == status, invocation.output
    return invocation


def run_predict(model, table, *options):
    """Run `fedbucket predict`, and return its rows as dictionaries."""
    output = cli("predict", model, table, *options).stdout
    return list(csv.DictReader(io.StringIO(output, newline="")))


def outputs(scored):
    """Return the probabilities of scored rows, or their predicted values."""
    names = [name for name in scored[0] if name.startswith("probability_")] or ["prediction"]
    return [[float(row[name]) for name in names] for row in scored]
