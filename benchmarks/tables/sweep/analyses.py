"""Give a table a prediction model, a regression and baseline tables, each exact and private, with the defaults."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import fedbucket
from benchmarks.tables.sweep.commands import Session
from benchmarks.tables.sweep.draws import Draw
from benchmarks.tables.sweep.figures import Figure, compare_baseline, compare_predictions, compare_regression


class Analysis(NamedTuple):
    """What one analysis of a table gave. `flags` and `failures` are those of its `Session`."""

    name: str
    flags: list[str]
    failures: list[str]
    figures: list[Figure]


def analyse(draw: Draw) -> Iterator[Analysis]:
    """Run every analysis in the current folder."""
    files = [str(path) for path in draw.write_files(Path())]
    for mode, privacy in (("exact", ["--no-privacy"]), ("private", [])):
        options = ["--from", *files, "--target", draw.target, *privacy]
        model = Path(f"model-{mode}")
        yield _fit(f"{mode} prediction", draw, model, options)
        regression = _list_regression_options(draw, is_private=not privacy)
        yield _fit(f"{mode} regression", draw, Path(f"regression-{mode}"), [*options, *regression])
        if model.exists():
            yield _describe(f"{mode} baseline", draw, model)
        if model.exists() and not privacy:
            yield _describe(f"{mode} baseline with means", draw, model, "--means")


def _list_regression_options(draw: Draw, is_private: bool) -> list[str]:
    options = ["--model", "glm", *(f"--input={name}" for name in draw.inputs)]
    if draw.family == "poisson":
        options += ["--family", "poisson"]
    if draw.family != "binomial" and is_private:
        options += ["--bounds", *(f"{end:.10g}" for end in draw.bounds)]
    return options


def _fit(name: str, draw: Draw, study: Path, options: list[str]) -> Analysis:
    session = Session()
    figures: list[Figure] = []
    run = ("run", f"{study}/federation.toml", "--simulate", "--no-baselines")
    if session.draft(str(study), *options) and session.run(*run) is not None:
        summary = fedbucket.open(f"runs/{study}").summary
        if summary.get("regression"):
            figures += compare_regression(draw, summary, study)
        figures += compare_predictions(draw, summary, study, session)
    return Analysis(name, session.flags, session.failures, figures)


def _describe(name: str, draw: Draw, study: Path, *options: str) -> Analysis:
    session = Session()
    figures: list[Figure] = []
    out = Path(name.replace(" ", "-"))
    if session.run("statistics", f"{study}/federation.toml", "--out", str(out), *options) is not None:
        summary = fedbucket.open(next(out.glob("*/summary.json")).parent).summary
        figures += compare_baseline(draw, summary, study)
    return Analysis(name, session.flags, session.failures, figures)
