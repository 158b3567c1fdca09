"""The time of `FederatedClassifier.fit` and of a default `study.run()`, compared with scikit-learn's boosting.

    python -m benchmarks.tables.notebook DATA/telco --target Churn
    python -m benchmarks.tables.notebook DATA/telco --target Churn --against ../other-checkout

The folder holds one site-*.csv per site. Each case runs twice in a new process. The first call includes the imports
that it triggers, and the second call is like running a notebook cell again. With `--against`, the runs alternate
between the two checkouts. Medians are reported.
"""

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import click
import pandas as pd

from benchmarks.printing import publish

ROOT = Path(__file__).resolve().parents[2]
CASES = ("fit", "run", "scikit-learn")


def prepare_call(case: str, folder: Path, target: str) -> Callable[[], object]:
    """Read the sites' tables, and return the call to measure."""
    import fedbucket

    files = sorted(folder.glob("site-*.csv"))
    tables = [pd.read_csv(file, na_values=" ").assign(site=file.stem) for file in files]
    frame = pd.concat(tables, ignore_index=True)
    inputs = frame.drop(columns=["site", target])
    if case == "run":
        study = fedbucket.new(frame, site="site", target=target)
        return lambda: study.run(quiet=True)
    if case == "fit":
        classifier = fedbucket.FederatedClassifier()
        return lambda: classifier.fit(inputs, frame[target], sites=frame["site"])

    from sklearn.ensemble import HistGradientBoostingClassifier

    categories = dict.fromkeys(inputs.select_dtypes(exclude="number"), "category")
    boosting = HistGradientBoostingClassifier(categorical_features="from_dtype")
    return lambda: boosting.fit(inputs.astype(categories), frame[target])


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its finished children."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def time_twice(call: Callable[[], object]) -> dict[str, float]:
    """Return the CPU and wall seconds of a first and a second call."""
    seconds = {}
    for name in ("first", "second"):
        cpu_before = cpu_seconds()
        wall_before = time.perf_counter()
        call()
        seconds[f"{name}_cpu_s"] = cpu_seconds() - cpu_before
        seconds[f"{name}_wall_s"] = time.perf_counter() - wall_before
    return seconds


def measure(checkout: Path, case: str, folder: Path, target: str) -> dict[str, float]:
    """Time a case in a new process that imports fedbucket from `checkout`."""
    python = [sys.executable, "-P", "-W", "ignore"]  # -P keeps this script's folder out of `sys.path`
    command = [*python, __file__, str(folder), "--target", target, "--worker", case]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(checkout)})
    seconds: dict[str, float] = json.loads(output)
    return seconds


def compare(checkouts: dict[str, Path], case: str, folder: Path, target: str, repeats: int) -> pd.DataFrame:
    """Return the median seconds with one column per checkout, and the ratio if there are two."""
    runs = defaultdict(list)
    for _ in range(repeats):
        for name, checkout in checkouts.items():
            runs[name].append(measure(checkout, case, folder, target))
    medians_by_checkout = {name: pd.DataFrame(seconds).median() for name, seconds in runs.items()}
    medians = pd.DataFrame(medians_by_checkout)
    if "other" in medians:
        medians["ratio"] = medians["this"] / medians["other"]
    return medians.round(2)


@click.command()
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--target", required=True, help="The column with the classes.")
@click.option("--against", type=click.Path(exists=True, path_type=Path), help="Another checkout to compare with.")
@click.option("--case", "cases", multiple=True, default=CASES, type=click.Choice(CASES))
@click.option("--repeats", default=3, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
@click.option("--worker", hidden=True)
def main(
    folder: Path,
    target: str,
    against: Path | None,
    cases: tuple[str, ...],
    repeats: int,
    out: Path | None,
    worker: str | None,
) -> None:
    """Time a notebook's calls on the sites in FOLDER."""
    if worker:  # this is the subprocess that `measure` starts, and `worker` names its case
        click.echo(json.dumps(time_twice(prepare_call(worker, folder, target))))
        return
    if against is not None and not (against / "fedbucket" / "__init__.py").exists():
        raise click.BadParameter(f"{against} is not a checkout of fedbucket", param_hint="--against")
    results = {}
    for case in cases:
        checkouts = {"this": ROOT}
        if against is not None and case != "scikit-learn":
            checkouts["other"] = against.resolve()
        results[case] = compare(checkouts, case, folder, target, repeats).to_dict()
    publish(results, out)


if __name__ == "__main__":
    main()
