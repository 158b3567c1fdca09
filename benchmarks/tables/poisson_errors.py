"""How often an exact Poisson regression finds an input of pure noise significant at 5 %, beside statsmodels.

    python -m benchmarks.tables.poisson_errors --studies 500 [--json OUT]

Each study draws rows from the doctor visits of the RAND Health Insurance Experiment, and divides them among the sites.
It adjusts for site and for chronic diseases. The noise input has no effect, so 1 minus each rate is a coverage.
"""

from collections.abc import Callable
from itertools import product
from pathlib import Path

import click
import numpy as np
import statsmodels.api as sm
from numpy.typing import NDArray

from benchmarks.printing import publish
from benchmarks.tables.regression import fit_sites
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

NOISES: dict[str, Callable[[np.random.Generator, int], Floats]] = {
    "normal": lambda generator, rows: generator.normal(size=rows),
    "skewed": lambda generator, rows: generator.lognormal(size=rows),
    "flag in 5 %": lambda generator, rows: (generator.random(rows) < 0.05).astype(np.float64),
}
_DESIGNS = ((3, 600), (20, 3000))  # the numbers of sites and rows
_ROUNDS = 9
_LEVEL = 0.05


def make_table(sites: int) -> Table:
    """Return the schema of a new exact study."""
    columns = {name: {"kind": "numeric"} for name in ("visits", "noise", "diseases")}
    section = {"family": "poisson", "site_effects": [f"site{index}" for index in range(sites)]}
    content = {"model": "glm", "task": "regression", "target": "visits", "columns": columns, "glm": section}
    return validate(Table, with_current_table(content, is_private=False), "the benchmark")


def find_p_values(table: Table, values: dict[str, Floats], site_of_row: NDArray[np.int64]) -> dict[str, float]:
    """Return the noise input's p value by each method. That of a study without an estimate is NaN."""
    design = Design(table)
    rows = Columns(values, weights=np.ones(len(site_of_row)))
    sites = [design.at_site(rows.take(site_of_row == index), name) for index, name in enumerate(design.sites)]
    model = fit_sites(table, sites, noise_sd=0.0, random=np.random.default_rng(0), rounds=_ROUNDS)
    own = {coefficient.term: coefficient.p_value for coefficient in estimate(model).coefficients}
    own_p_value = own.get("noise")

    intercepts = site_of_row[:, None] == np.unique(site_of_row)
    matrix = np.column_stack([values["noise"], values["diseases"], intercepts])
    pooled = sm.GLM(values["visits"], matrix, sm.families.Poisson())
    return {
        "statsmodels": pooled.fit().pvalues[0],
        "statsmodels, HC0": pooled.fit(cov_type="HC0").pvalues[0],
        "fedbucket": np.nan if own_p_value is None else own_p_value,
    }


def measure_rates(noise: str, sites: int, rows: int, studies: int) -> dict[str, float]:
    """Return each method's share of significant results. A site's size is proportional to its rank."""
    population = sm.datasets.randhie.load_pandas().data
    table = make_table(sites)
    ranks = np.arange(1, sites + 1)
    generator = np.random.default_rng(0)
    p_values = []
    for _ in range(studies):
        visits, diseases = population[["mdvis", "disea"]].sample(rows, random_state=generator).to_numpy(float).T
        values = {"visits": visits, "diseases": diseases, "noise": NOISES[noise](generator, rows)}
        p_values.append(find_p_values(table, values, generator.choice(sites, rows, p=ranks / ranks.sum())))
    fitted = [study for study in p_values if not np.isnan(study["fedbucket"])]
    return {method: round(float(np.mean([study[method] < _LEVEL for study in fitted])), 3) for method in fitted[0]}


@click.command()
@click.option("--studies", default=500, show_default=True, help="Studies per design and kind of noise.")
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(studies: int, out: Path | None) -> None:
    """Print the share of significant noise inputs."""
    lines = []
    for (sites, rows), noise in product(_DESIGNS, NOISES):
        lines.append({"sites": sites, "rows": rows, "input": noise, **measure_rates(noise, sites, rows, studies)})
    publish(lines, out)


if __name__ == "__main__":
    main()
