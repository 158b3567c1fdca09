"""The scenarios' generated tables and their tiny text encoder."""

import os
from pathlib import Path

import numpy as np

NOW = 4_000_000_000.0  # the frozen time, later than that of any real file
SITE_ROWS = {"a": 600, "b": 450, "c": 300}
_NOTES = ("calm stable", "routine", "fever stable", "acute fever")


def make_table(rows, seed):
    """Return a site's rows, with missing values, an outlier, a rare level, a constant and repeated rows."""
    import pandas as pd

    random = np.random.default_rng(seed)
    dose = random.integers(5, 50, rows)
    route = random.choice(["oral", "injected", "patch"], rows)
    oral_dose = np.where(route == "oral", dose, 0)
    site_effect = 0.2 * seed
    risk = (dose - 30) / 15 - 0.02 * oral_dose + site_effect
    onset = random.exponential(100 * np.exp(-risk))
    follow_up = random.uniform(50, 200, rows)
    table = pd.DataFrame({"dose": dose, "route": route, "country": "CH"})
    table["patient_id"] = [f"P{seed}-{row // 2:04}" for row in range(rows)]
    table["weight"] = random.normal(75, 12, rows).round(1)
    table["ward"] = random.choice(["east", "west", "West ", "NA", "annex"], rows, p=[0.5, 0.4, 0.05, 0.045, 0.005])
    table["admitted"] = np.datetime64("2020-01-01") + random.integers(0, 900, rows)
    table["days"] = np.ceil(np.minimum(onset, follow_up)).astype(int)
    table["outcome"] = np.where(onset < follow_up, "ill", "well")
    table["grade"] = np.take(["low", "middle", "high"], np.digitize(risk + random.normal(size=rows), [-0.7, 0.7]))
    table["note"] = np.take(_NOTES, np.digitize(risk, [-1, 0, 1]))
    table["pressure"] = random.normal(120 + 8 * risk, 10).round(1)
    table["cost"] = random.lognormal(6 + risk / 2, 1).round(2)
    table["visits"] = random.poisson(np.exp(risk / 2))
    table.loc[::17, "weight"] = np.nan
    table.loc[5, "weight"] = 999
    table.loc[7::101, "outcome"] = None
    return pd.concat([table, table[:3]], ignore_index=True)


def write_tables(columns):
    """Write each site's table, one of them in a European dialect, and new rows to predict."""
    for seed, (site, rows) in enumerate(SITE_ROWS.items()):
        dialect = {"sep": ";", "decimal": ","} if site == "b" else {}
        make_table(rows, seed)[columns.split()].to_csv(f"{site}.csv", index=False, **dialect)
        os.utime(f"{site}.csv", (NOW, NOW))
    new_rows = make_table(12, seed=len(SITE_ROWS))
    new_rows.loc[1, "route"] = "inhaled"  # a level that no site has
    new_rows.loc[2, "dose"] = 400  # far above the sites' doses
    new_rows.to_csv("new.csv", index=False)


def write_encoder(folder):
    from transformers import BertConfig, BertModel, BertTokenizerFast

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *sorted(set(" ".join(_NOTES).split()))]
    config = BertConfig(
        vocab_size=len(words), hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16
    )
    BertModel(config).save_pretrained(folder)
    Path(folder, "vocab.txt").write_text("\n".join(words))
    BertTokenizerFast.from_pretrained(folder, model_max_length=32).save_pretrained(folder)
