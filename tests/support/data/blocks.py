"""Lower the size limits, so that small tables are processed in blocks as large tables are."""

import numpy as np
import pandas as pd

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.protocol.model_file import model_file
from fedbucket.protocol.settings import Agreement, ClientSettings, validate
from fedbucket.protocol.sums import SUM
from fedbucket.scratch import VARIABLE, scratch_root
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.formats import limits

BLOCK_ROWS = 300


def use_tiny_blocks(monkeypatch, folder):
    """Put narrow tables of more than 500 rows into blocks, and return the scratch folder."""
    # The limits count values, which are rows × columns. Every table counts as at least eight columns wide.
    monkeypatch.setattr(limits, "LARGE_VALUES", 8 * 500)
    monkeypatch.setattr(limits, "SAMPLE_VALUES", 8 * 500)
    monkeypatch.setattr(limits, "BLOCK_VALUES", 8 * BLOCK_ROWS)
    monkeypatch.setenv(VARIABLE, str(folder / "scratch"))
    return scratch_root()


def visits(seed=0, rows=1200):
    """Return a table with duplicate rows, missing cells, a rare outcome, and person IDs in upper and lower case."""
    random = np.random.default_rng(seed)
    age = random.normal(60, 10, rows).round()
    log_odds = (age - 65) / 10
    risk = np.round(1 / (1 + np.exp(-log_odds)), 3)
    frame = pd.DataFrame({"age": age, "risk": risk, "months": (random.exponential(5 / risk) + 0.1).round(1)})
    frame["ward"] = random.choice(["a", "b", "c"], rows)
    is_unlabelled = random.random(rows) < 0.05
    outcomes = np.where(random.random(rows) < risk, "1", "0")
    frame["y"] = np.where(is_unlabelled, "", outcomes)
    frame.loc[[0, 1], "age"] = np.nan
    # Resample with replacement to get duplicates, but keep the two rows without an age.
    resampled_rows = np.append([0, 1], random.integers(rows, size=rows - 2))
    frame = frame.iloc[resampled_rows].reset_index(drop=True)
    persons = random.integers(rows // 3, size=rows)

    def spell_id(person):
        if person <= 3:
            return ""  # a few persons have no ID
        initial = random.choice(["p", "P"])
        return f"{initial}{seed}x{person}"

    frame["id"] = [spell_id(person) for person in persons]
    frame["rare"] = np.where(frame.index.isin([5, 6, 7]), "yes", "no")
    return frame


def write_parts(folder, frame):
    """Deal the rows into three Parquet files, so that a person's rows and duplicate rows span several files."""
    folder.mkdir(exist_ok=True)
    for part in range(3):
        frame[part::3].to_parquet(folder / f"part-{part}.parquet", index=False)
    return folder


def client_with(data, **more):
    content = {"id": "a", "data": str(data), "agreement": [{"federation": "study", "task": "table"}]}
    return validate(ClientSettings, content | more, "client.toml")


def sum_round(learn, settings, round_=0, state=None):
    """Return a client's sum before noise."""
    model = model_file(settings, state or learner_of(settings).initial_state(), {})
    agreement = Agreement(federation="study", task="table")
    assignment = Assignment(agreement, settings, round_, model, mechanism=None, checkpointer=NO_CHECKPOINTS)
    return learn(assignment).difference[SUM]
