"""Write two of statsmodels' data sets as site files, for docs/how-to/regression.md.

    python examples/clinical_tables.py FOLDER

The RAND Health Insurance Experiment (public domain) and the Stanford heart transplants (Miller, 1976).
"""

import sys
from pathlib import Path

import statsmodels.api as sm

_HEALTH = {0: "excellent", 1: "good", 2: "fair", 3: "poor"}


def write_tables(folder: Path) -> None:
    """Write visits-1.csv to visits-3.csv, and transplants-1.csv and transplants-2.csv."""
    rand = sm.datasets.randhie.load_pandas().data
    visits = rand[["disea", "lncoins"]].set_axis(["diseases", "log_coinsurance"], axis=1)
    health_codes = rand["hlthg"] + 2 * rand["hlthf"] + 3 * rand["hlthp"]  # indicators of good, fair and poor health
    visits["health"] = health_codes.map(_HEALTH)
    visits["visited"] = (rand["mdvis"] > 0).astype(int)  # "mdvis" counts the visits to a doctor
    # Despite its name, "censors" is 1 if the patient's death was observed.
    transplants = sm.datasets.heart.load_pandas().data.rename(columns={"survival": "days", "censors": "died"})
    folder.mkdir(parents=True, exist_ok=True)
    for name, rows, sites in (("visits", visits, 3), ("transplants", transplants, 2)):
        for site in range(sites):
            rows[site::sites].to_csv(folder / f"{name}-{site + 1}.csv", index=False)


if __name__ == "__main__":
    write_tables(Path(sys.argv[1]))
