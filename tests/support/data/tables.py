"""Generated tables, and federations in memory that fit the additive model on them."""

import csv
from dataclasses import replace

import numpy as np

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client.masking.private_key import public_line
from fedbucket.protocol import keys
from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.public import newest_model
from fedbucket.protocol.settings import FederationSettings, Table, validate
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from fedbucket.table_models.additive.learner import AdditiveLearner
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.sums.learner import StudyParameters, run_in_memory
from fedbucket.table_models.sums.table_sums import TableSums
from fedbucket.tables.rows.columns import Columns, Split
from tests.support.federations.federation import Federation
from tests.support.federations.masked import key_of
from tests.support.settings import with_methods

NUMERIC = {"kind": "numeric"}
PRIVACY = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
PATIENTS = {"age": NUMERIC, "ph": NUMERIC, "ward": {"kind": "category", "levels": ["a", "b", "c"]}}


def schema(inputs, classes=2, **more):
    """Return the content of a [table] whose target y has `classes` levels, or is numeric if `classes` is 0."""
    if classes:
        target = {"kind": "category", "levels": [str(level) for level in range(classes)]}
    else:
        target = NUMERIC
    task = "classification" if classes else "regression"
    return {"version": 2, "task": task, "target": "y", "model": "additive", "columns": {**inputs, "y": target}} | more


def table_of(inputs, classes=2, **more):
    """Return the table of `schema`, with the methods that a private draft gets."""
    draft = {"table": schema(inputs, classes, **more), "privacy": PRIVACY}
    return validate(Table, with_methods(draft)["table"], "table")


def columns_of(**values):
    """Return rows of weight 1 with these columns, one of which must be `y`. Integers are category codes."""
    arrays = {}
    for name, column in values.items():
        dtype = np.float64 if column.dtype.kind == "f" else np.int32
        arrays[name] = column.astype(dtype)
    return Columns(arrays, np.ones(len(arrays["y"])))


def patients(count, generator):
    """Return rows of `PATIENTS` whose risk rises with age and falls with pH. The best AUC is about 0.86."""
    age = generator.uniform(20, 90, count)
    ph = generator.normal(7.4, 0.08, count)
    ward = generator.integers(3, size=count)
    age_effect = (age - 60) / 15
    ph_effect = -14 * (ph - 7.4)
    ward_effect = np.where(ward == 2, 1, 0)
    logits = age_effect + ph_effect + ward_effect - 0.5
    outcomes = logits + generator.logistic(size=count) > 0  # true with probability sigmoid(logits)
    return columns_of(age=age.round(1), ph=ph.round(3), ward=ward, y=outcomes)


def fit(table, rows, epsilon=4.0, clients=4, rounds=15, seed=0, held_out=None):
    """Return the model and the final state of a study in which each client adds its own noise.

    The rows are summed in one place, and `clients` only scales the noise. With `epsilon=None`, there is no noise.
    """
    # One client's noise has the standard deviation 1/μ of Gaussian DP, and the clients' variances add up.
    noise_sd = clients**0.5 / gaussian_mu(epsilon, 1e-5) if epsilon else 0.0
    learner = AdditiveLearner(StudyParameters(table, rounds, round(rows.weights.sum()), noise_sd))
    if held_out is None:
        held_out = rows.take(slice(0))  # no rows
    split = Split(rows, held_out)
    state = run_in_memory(learner, split, np.random.default_rng(seed).standard_normal)
    return AdditiveModel.from_state(table, state), state


def write_csv(path, table, rows):
    cells = {}
    for name, column in table.columns.items():
        if column.kind == "category":
            cells[name] = [column.levels[code] for code in rows.values[name]]
        else:
            cells[name] = rows.values[name]
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(cells.keys())
        writer.writerows(zip(*cells.values(), strict=True))
    return path


def table_settings(clients="abc", rounds=3, quorum=2, masked=False, examples=800, **sections):
    roster = [{"id": name, "examples": examples} for name in clients]
    content = {
        "name": "study",
        "rounds": rounds,
        "round": {"quorum": quorum, "deadline": 60},
        "privacy": PRIVACY,
        "table": schema(PATIENTS),
        "client": roster,
    }
    if masked:
        content["secure_aggregation"] = {"unmask_deadline": 60}
        for entry in roster:
            entry["key"] = public_line(key_of(entry["id"]))
    return validate(FederationSettings, with_methods(content | sections), "federation.toml")


class TableFederation(Federation):
    """A `Federation` whose clients read generated patients, or else `frames`, from files in `folder`."""

    def __init__(self, folder, settings, rows=1000, frames=None):
        super().__init__(settings)
        self.files = {}
        self._sums = {}
        for seed, name in enumerate(settings.roster):
            self.files[name] = folder / f"{name}.csv"
            if frames:
                frames[name].to_csv(self.files[name], index=False)
            else:
                write_csv(self.files[name], settings.table, patients(rows, np.random.default_rng(seed)))

    def client(self, name):
        client = super().client(name)
        masked = self.settings.secure_aggregation is not None
        # "env:K" is a placeholder for the location of the masking key. `open_key` below ignores it.
        agreement = client.settings.agreement[0].model_copy(
            update={"task": "table", "key": "env:K" if masked else None}
        )
        settings = client.settings.model_copy(update={"agreement": (agreement,), "data": str(self.files[name])})
        learn = self._sums.setdefault(name, TableSums(settings, self.files[name].parent, cache=None))
        return replace(client, settings=settings, learn=learn, open_key=lambda _: key_of(name))

    def start(self):
        parent_rounds.start(self.parent_bucket, self.settings, first_model(None, self.settings))
        return self

    def state(self, round_=None):
        """Return the tensors of a round's global model, by default of the newest model."""
        if round_ is None:
            round_ = newest_model(self.parent_bucket, self.settings.name)
        return layout.load(self.parent_bucket.read(str(keys.Model(self.settings.name, round_)), limit=ANY_SIZE))
