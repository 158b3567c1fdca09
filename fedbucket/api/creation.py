"""`fedbucket.new`: prepare a table study from data frames or files, in Python."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date
from functools import partial
from numbers import Integral, Real
from os import PathLike
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack

from fedbucket.api.arguments import (
    build_request,
    choose_request_class,
    convert_value,
    list_options,
    naming_arguments,
)
from fedbucket.api.run import Run
from fedbucket.api.study import Study, warn_of
from fedbucket.extras import wrap_user_errors
from fedbucket.files import private_scratch
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.studies.create import MAX_SITES
from fedbucket.studies.create.dictionary_trial import PlannedSites
from fedbucket.studies.create.trial_sites import HeldTable, OneTable, SiteData, TableSource
from fedbucket.studies.members.shared_tables import open_dictionary
from fedbucket.studies.propose.preparation import FromDictionary, FromFiles, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.table_models.proposals.defaults import LARGEST_EPSILON
from fedbucket.table_models.proposals.options import Option
from fedbucket.table_models.proposals.request import Scope
from fedbucket.wording import make_id


class ModelOptions(TypedDict, total=False):
    """The arguments that only some kinds of study have. Each is the option of `fedbucket new` with that name."""

    family: Literal["gaussian", "binomial", "poisson"]
    exposure: str
    bounds: tuple[float, float]
    time: str
    event: str | Mapping[str, object]
    group: str
    main_input: str
    interactions: Sequence[str]
    references: Mapping[str, object]
    ridge: float
    site_effects: bool
    pairs: bool
    link: Literal["identity", "log"]
    categories: Sequence[str]
    steps: int
    robust: bool
    event_rate: float
    validate: Run | str | Path
    validate_column: str
    horizon: float
    follow_up: float
    thresholds: Sequence[float]
    by: str
    per_site: bool
    images: bool
    text: str
    encoder: str | Path


class NewOptions(ModelOptions, total=False):
    """The further arguments of `new`: those of a kind of study, of units and codes, and of a data dictionary."""

    same_units: Sequence[str]
    missing: Mapping[str, object]
    dictionary: str | Path | None
    table: str | None
    consortium: str | None


class AllColumns(list[str]):
    """A value of `inputs` that a program has filled with every column. Identifiers among them are still detected."""


def new(
    data: Any = None,
    *,
    site: str | None = None,
    sites: int | Mapping[str, int] | None = None,
    target: str | None = None,
    model: str | None = None,
    task: Literal["classification", "regression"] | None = None,
    inputs: Sequence[str] | None = None,
    person: str | None = None,
    include: Sequence[str] = (),
    epsilon: float | None = None,
    privacy: bool = True,
    secure_aggregation: bool | None = None,
    name: str = "study",
    labels: Mapping[str, str] | None = None,
    units: Mapping[str, str] | None = None,
    noun: str | None = None,
    **options: Unpack[NewOptions],
) -> Study:
    """Prepare a table study with the defaults of `fedbucket new`. Its notices are issued as `StudyWarning`.

    Args:
        data: one table with `site` or `sites`, or a dict with one per site. A table is a data frame of pandas, Polars
            or Arrow, or a path. A named pandas index counts as a column.
        site, sites: the column that names each row's site, or else the number of sites to split the rows into. With
            `dictionary`, `sites` may be a dict of each site's expected rows.
        target: the outcome, as "died" or with its event, as "status=dead".
        model: "additive" (the default) or "trees" to predict, "glm" for coefficients, "statistics" for a baseline
            table, or "counts". `time` and `event` ask for a survival analysis, and `validate` for a validation.
        task: whether a prediction's target holds classes or numbers. By default, that is inferred from its values.
        inputs: the columns to use; all suitable ones by default. If you list a column of codes, such as diagnoses, all
            its frequent codes are used as categories.
        person: the column that identifies a person; detected by default, and "" for none.
        include: inclusion criteria, such as "age >= 18".
        epsilon, privacy: ε for one row or person at δ = 1e-5, or `privacy=False` for exact results.
        secure_aggregation: whether updates are masked; by default, they are with three or more sites.
        name: the study's name.
        labels, units: each column's display name and unit of measurement in the results.
        noun: the word for one row in the results, such as "patient".
        options: further options of the command, by their names in Python. One that can be repeated takes a list, and
            one of the form COLUMN=LEVEL also a dict. `validate` takes a `Run` or a path. Instead of `data`,
            `dictionary` takes the path of a data dictionary, or the URL of a shared bucket whose members have published
            theirs, with any `table` and `consortium`. The study then runs on made-up rows. `same_units` lists the
            columns that all sites have in one unit, although their values differ. `missing` has all of a column's
            codes for a missing value, as in {"age": [-9, 99], "days": []}.

    Example:
        study = fedbucket.new(frame, site="hospital", target="died", model="glm", inputs=["treated", "age"])
        study.run().result.estimates.frame()
    """
    model_options: dict[str, Any] = {key: value for key, value in options.items() if value is not None}
    same_units, missing, dictionary, table, consortium = (
        model_options.pop(key, None) for key in ("same_units", "missing", "dictionary", "table", "consortium")
    )
    # `naming_arguments` rewrites errors, so that they name Python arguments instead of command-line flags.
    with wrap_user_errors("tables"), naming_arguments(options={}):
        _check_strings({"site": site, "target": target, "model": model, "person": person, "name": name})
        _check_task(task)
        request_class = choose_request_class(model, model_options)
        columns = _convert_strings("inputs", inputs)
        # Some kinds, such as regressions, have their own option `inputs`. The others get the columns from the scope.
        if columns is not None and "inputs" in list_options(request_class):
            model_options["inputs"] = columns or ("",)  # "" asks for no inputs
            columns = None
        request = build_request(request_class, model, model_options)

        scope = Scope(
            target=target,
            person=person,
            include=_convert_strings("include", include),
            is_private=privacy,
            labels=labels or {},
            units=units or {},
            noun=noun,
            columns=columns,
            task=task,
            lists_all_columns=isinstance(inputs, AllColumns),
            same_units=_convert_strings("same_units", same_units) or (),
            missing=_convert_codes({} if missing is None else missing),
        )
        choose_basis = _read_source(data, dictionary, table, consortium, site, sites)
        epsilon = _convert_epsilon(epsilon, privacy)
        # The kind of study is now known, so errors can name its own options too.
        with naming_arguments(list_options(request_class)), private_scratch() as scratch:
            folder = scratch / (make_id(name) or "study")  # the study takes the name of this folder
            basis = choose_basis(folder, epsilon=epsilon)
            prepared = prepare_study(basis, StudyRequest(analysis=request, scope=scope, masked=secure_aggregation))
    study = Study(prepared, request)
    warn_of(study.notices)
    return study


def _check_strings(arguments: Mapping[str, object]) -> None:
    for name, value in arguments.items():
        if value is not None and not isinstance(value, str):
            raise RequestError(name, f"expected a name, got {type(value).__name__}")


def _check_task(task: object) -> None:
    if task not in (None, "classification", "regression"):
        raise RequestError("task", f"expected 'classification' or 'regression', got {task!r}")


def _convert_strings(name: str, value: object) -> tuple[str, ...] | None:
    """Convert one string or a sequence of strings to a tuple; raises RequestError for another type."""
    if value is None:
        return None
    option = Option(name, field=name, help="", is_repeatable=True)
    return tuple(convert_value(name, option, value))


def _convert_codes(missing: object) -> list[tuple[str, list[str]]]:
    if not isinstance(missing, Mapping):
        raise RequestError("missing", f"expected a dict such as {{'age': [-9, 99]}}, got {missing!r}")
    pairs = []
    for name, given in missing.items():
        codes = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
        if not all(isinstance(code, str | Real | date) for code in codes):
            raise RequestError("missing", f"expected a list of numbers, texts or dates for {name!r}, got {given!r}")
        pairs.append((str(name), [str(code) for code in codes if code != ""]))
    return pairs


def _convert_epsilon(epsilon: object, privacy: object) -> float | None:
    if not isinstance(privacy, bool):
        raise RequestError("privacy", f"expected True or False, got {privacy!r}")
    if epsilon is None:
        return None
    if not privacy:
        raise RequestError("epsilon", "expected either a number here, or privacy=False")
    option = Option("epsilon", field=None, help="", type=float, above=0)
    number = float(convert_value("epsilon", option, epsilon))
    if number > LARGEST_EPSILON:
        raise RequestError("epsilon", f"expected at most {LARGEST_EPSILON}, got {number:g}", related=["privacy"])
    return number


def _read_source(
    data: Any, dictionary: object, table: str | None, consortium: str | None, site: str | None, sites: Any
) -> Callable[..., FromFiles | FromDictionary]:
    """Return a function that gives the study's basis, from its folder and its ε."""
    _check_strings({"table": table, "consortium": consortium})
    if dictionary is None:
        if table is not None or consortium is not None:
            raise RequestError("dictionary", "is missing: table= and consortium= need it")
        return partial(FromFiles, files=_read_sites(data, site, sites))
    if data is not None:
        raise RequestError("dictionary", "expected either data or a dictionary")
    if not isinstance(dictionary, str | Path):
        raise RequestError("dictionary", f"expected a path or a URL, got {type(dictionary).__name__}")
    columns = open_dictionary(dictionary, table, consortium)
    return partial(FromDictionary, dictionary=columns, sites=_plan_sites(site, sites))


def _plan_sites(column: str | None, sites: Any) -> PlannedSites:
    if sites is None:
        return PlannedSites(column=column)
    if isinstance(sites, Integral) and 2 <= int(sites) <= MAX_SITES:
        return PlannedSites(count=int(sites), column=column)
    sizes = list(sites.values()) if isinstance(sites, Mapping) else []
    if not sizes or not all(isinstance(size, Integral) and int(size) > 0 for size in sizes):
        raise RequestError("sites", f"expected 2 to {MAX_SITES}, or a dict of each site's rows, got {sites!r}")
    return PlannedSites(rows={str(name): int(size) for name, size in sites.items()}, column=column)


def _read_sites(data: Any, site: str | None, sites: Any) -> SiteData:
    if not isinstance(data, Mapping):
        if sites is not None and not isinstance(sites, Integral):
            raise RequestError("sites", f"expected a number of sites, got {type(sites).__name__}", related=["site"])
        site_count = None if sites is None else int(sites)
        return OneTable(_read_table(data, "data"), site, site_count)

    if site is not None or sites is not None:
        argument = "sites" if site is None else "site"
        raise RequestError(argument, "leave it out: the keys of a dict name the sites")
    tables = {str(name): _read_table(table, f"data[{name!r}]") for name, table in data.items()}
    has_colliding_names = len(tables) < len(data)  # such as the keys 1 and "1"
    if not tables or has_colliding_names:
        raise RequestError("data", f"expected tables under distinct names, got the keys {list(data)}")
    return tables


def _read_table(table: Any, argument: str) -> TableSource:
    from fedbucket.tables.schema.data_frames import format_frame  # imports PyArrow

    if not isinstance(table, str | PathLike):
        return HeldTable(format_frame(table, argument))  # the frame as a Parquet file in memory
    if in_bucket(str(table)):
        return str(table)
    path = Path(table).expanduser()
    if not path.exists():
        raise RequestError(argument, f"expected a file or a folder, and found none at {path.resolve()}")
    return path
