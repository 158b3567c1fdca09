"""Today's method of each kind of study. This is the only place that chooses one.

Changing a rule here changes the digest of every draft that omits the setting. Add the earlier choice to `retired`.
"""

import json
from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from pydantic import ValidationError

from fedbucket.protocol.settings.content import delete_setting, find_setting, is_private, set_defaults, uses_sums
from fedbucket.protocol.settings.federation_fields import EXTERNAL
from fedbucket.protocol.settings.self_tuning import TUNING_VERSION
from fedbucket.protocol.settings.tables.models import (
    CLASS_LEVEL_METHOD,
    MODELS,
    NEWEST_METHOD,
    NEWEST_RANGE_METHOD,
    NEWEST_SOLVER,
    REGRESSIONS,
)
from fedbucket.protocol.settings.tables.regression import (
    LEVEL_VERSION,
    LEVERAGE_VERSION,
    NEWEST_PRIOR,
    TAIL_VERSION,
    WITHHOLDING_VERSION,
    needs_site_penalty,
)
from fedbucket.protocol.settings.tables.rules import count_range_rounds
from fedbucket.protocol.settings.tables.table import Numeric, Table
from fedbucket.protocol.settings.tables.validation import UNCLIPPED_VERSION

TABLE_VERSIONS = (
    "table.version",
    "table.method",
    "table.holdout",
    "table.skip_empty_lines",
    "table.range_method",
    "table.solver",
    "table.rescale",
    "table.validation.version",
    *(f"table.{model}.{name}" for model in REGRESSIONS for name in ("version", "site_penalty")),
)
VERSIONS = (*TABLE_VERSIONS, "strategy.tuning_version", "train.fedavg_version", "train.shared_moments")
"""The settings that only select a version of a method."""
_PRIORS = tuple(f"table.{model}.prior" for model in REGRESSIONS)
_ROBUST = "table.glm.robust"
METHOD_SETTINGS = (*VERSIONS, *_PRIORS, _ROBUST, "train.moment_weights")
"""The versions, and the choices whose default in a draft differs from that in the published JSON."""

_TABLE_VERSION = 2
_FEDAVG_VERSION = 3
_PRIVATE_REGRESSION_VERSION = 2


def fill_methods(content: dict[str, Any]) -> None:
    """Give a draft's content today's method wherever it names none, in place."""
    _fill_table_methods(content, is_private(content))
    if not uses_sums(content):
        _fill_training_methods(content)


def with_current_table(section: dict[str, Any], is_private: bool) -> dict[str, Any]:
    """Return the content of a `[table]` with today's methods, instead of any that it has inherited."""
    content = {"table": deepcopy(section)}
    drop_table_methods(content)
    _fill_table_methods(content, is_private)
    return content["table"]


def drop_table_methods(content: dict[str, Any]) -> None:
    """Delete the settings of `[table]` that `fill_methods` chooses, in place. A chosen prior stays."""
    for path in TABLE_VERSIONS:
        delete_setting(content, path)
    for path in _PRIORS:
        if find_setting(content, path) == NEWEST_PRIOR:
            delete_setting(content, path)
    if _models_independent_counts(content) and find_setting(content, _ROBUST) is True:
        delete_setting(content, _ROBUST)


def _models_independent_counts(content: Mapping[str, Any]) -> bool:
    """Return whether a draft is a Poisson regression without persons, by which its errors would be clustered."""
    is_poisson = find_setting(content, "table.glm.family") == "poisson"
    return is_poisson and find_setting(content, "table.model") == "glm" and not find_setting(content, "table.person")


def _fill_training_methods(content: dict[str, Any]) -> None:
    if find_setting(content, "strategy.self_tuning") is True:
        set_defaults(content, {"strategy.tuning_version": TUNING_VERSION})
        return
    has_adam = find_setting(content, "train.optimizer") in ("adam", "adamw")
    if is_private(content) or not has_adam or not takes_local_steps(content):
        return
    set_defaults(content, {"train.moment_weights": True})
    if find_setting(content, "train.moment_weights") is True:
        set_defaults(content, {"train.fedavg_version": _FEDAVG_VERSION})


def takes_local_steps(content: Mapping[str, Any]) -> bool:
    """Return whether the sites' optimizer follows `[train]`. A script's does only if it has local epochs."""
    return content.get("trainer") != EXTERNAL or find_setting(content, "train.exact_updates") == "local-epochs"


def _fill_table_methods(content: dict[str, Any], is_private: bool) -> None:
    set_defaults(content, {"table.version": _TABLE_VERSION, "table.skip_empty_lines": True})
    if not uses_sums(content):
        return
    section = content["table"]
    entry = MODELS[section["model"]]
    is_classifier = section["model"] == "additive" and section.get("task") == "classification"
    section.setdefault("method", CLASS_LEVEL_METHOD if is_private and is_classifier else NEWEST_METHOD)
    if not entry.is_report and not entry.uses_all_rows:
        section.setdefault("holdout", "secret")
    if section.get("task") == "regression":
        set_defaults(content, {"table.validation.version": UNCLIPPED_VERSION})
    if not is_private and _models_independent_counts(content):  # real counts vary more than the model assumes
        set_defaults(content, {"table.glm.version": LEVERAGE_VERSION, _ROBUST: True})
    for model in REGRESSIONS:  # a statistics study may keep such a section
        if isinstance(section.get(model), dict):
            section[model].setdefault("version", choose_regression_version(section[model], is_private))
    if is_private:
        _fill_private_methods(section)


def choose_regression_version(section: Mapping[str, Any], is_private: bool) -> int:
    """Return today's version for `[table.glm]` or `[table.survival]`."""
    if not is_private:
        return WITHHOLDING_VERSION
    if section.get("family") in ("binomial", "poisson"):
        return LEVEL_VERSION
    if section.get("family") == "gaussian":
        return TAIL_VERSION
    return _PRIVATE_REGRESSION_VERSION


def _fill_private_methods(section: dict[str, Any]) -> None:
    table = _parse_table(section)
    if table is None:
        return
    if table.has_solver_choice:
        section.setdefault("solver", NEWEST_SOLVER)
    if learns_a_range(table):
        section.setdefault("range_method", NEWEST_RANGE_METHOD)
    if not table.is_regression:
        return
    regression = section[table.model]
    if table.regression.inputs != ():
        regression.setdefault("prior", NEWEST_PRIOR)
    if needs_site_penalty(regression, is_private=True):
        regression.setdefault("site_penalty", True)  # validation drops it if there are no site effects


def _parse_table(section: Mapping[str, Any]) -> Table | None:
    """Return the table; None if it has a mistake, which the validation of the whole draft reports."""
    try:
        table = Table.model_validate_json(json.dumps(section, default=str))
    except ValidationError, ValueError, RecursionError:
        return None
    lacks_section = table.is_regression and table.model not in table.sections
    if lacks_section or table.target not in table.columns:
        return None
    return table


def learns_a_range(table: Table) -> bool:
    """Return whether a private study has rounds that learn a column's range."""
    if table.is_regression:
        return count_range_rounds(table) > 0
    lacks_range = any(isinstance(column, Numeric) and not column.range for column in table.columns.values())
    return table.entry.learns_ranges and lacks_range
