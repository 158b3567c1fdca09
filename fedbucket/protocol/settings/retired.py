"""The retired methods: old values of settings that stored studies may have, and that this version does not run.

A study with a retired method still opens, but it is not started, continued or recomputed. Validation accepts these
values, because reports and ledgers need the settings. A value is retired only where it would change the result.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from packaging.version import Version

from fedbucket.protocol.errors import RetiredStudy
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.settings.current_methods import choose_regression_version, learns_a_range
from fedbucket.protocol.settings.federation import FederationSettings
from fedbucket.protocol.settings.strategy import FedAdaptive
from fedbucket.protocol.settings.tables.regression import LEVERAGE_VERSION, needs_site_penalty
from fedbucket.protocol.settings.tables.table import Numeric, Table
from fedbucket.wording import series

LAST_RELEASE = "0.12.0"
"""The last release that runs the first version of each method, and the retired rules for splitting and reading rows."""
_LAST_WITH_SECOND_VERSIONS = "0.13.0"


@dataclass(frozen=True)
class RetiredMethod:
    """A setting whose value selects a retired method. The published JSON omits the value if it is the default."""

    path: str
    value: bool | int | str
    last_release: str = LAST_RELEASE

    def __str__(self) -> str:
        return f"{self.path} = {json.dumps(self.value)}"


def list_retired(settings: FederationSettings) -> list[RetiredMethod]:
    """Return the retired methods that a study uses."""
    retired = [] if settings.table is None else list(_find_in_table(settings.table, settings.uses_dp))
    if not settings.uses_sums:
        retired += _find_in_training(settings)
    return retired


def find_last_release(retired: Iterable[RetiredMethod]) -> str:
    """Return the last release that runs all these methods."""
    return min((method.last_release for method in retired), key=Version)


def describe_retired(settings: FederationSettings) -> str | None:
    """Return why this version does not run a study, and what to do instead; None if its methods are current."""
    retired = list_retired(settings)
    if not retired:
        return None
    methods = "a retired method" if len(retired) == 1 else "retired methods"
    return (
        f"{settings.name} uses {methods} ({series([str(method) for method in retired])}): finish or verify it with "
        f"fedbucket {find_last_release(retired)}. For a new study, delete any such line from the draft"
    )


def require_current_methods(settings: FederationSettings) -> None:
    """Raise RetiredStudy if a study uses a retired method."""
    problem = describe_retired(settings)
    if problem is not None:
        raise RetiredStudy(problem)


def require_reusable(settings: FederationSettings) -> None:
    """Raise RetiredStudy unless a study's rows can be split again, and its model can be trained further."""
    if any(method.last_release == LAST_RELEASE for method in list_retired(settings)):
        require_current_methods(settings)


def require_current_split(settings: FederationSettings) -> None:
    """Raise RetiredStudy if a table study's rows cannot be split again. A task splits its own data."""
    if settings.table is not None:
        require_reusable(settings)


def _find_in_training(settings: FederationSettings) -> Iterator[RetiredMethod]:
    train = settings.train
    strategy = settings.strategy
    if isinstance(strategy, FedAdaptive) and strategy.self_tuning and strategy.tuning_version == 1:
        yield RetiredMethod("strategy.tuning_version", 1)
    if allows_moment_weights(settings) and train.fedavg_version == 1:
        yield RetiredMethod("train.fedavg_version", 1)
    if allows_moment_weights(settings) and train.fedavg_version == 2:
        yield RetiredMethod("train.fedavg_version", 2, _LAST_WITH_SECOND_VERSIONS)
    if train.shared_moments and train.auto_rates and not train.moment_weights and not settings.uses_dp:
        yield RetiredMethod("train.shared_moments", value=True)


def _find_in_table(table: Table, is_private: bool) -> Iterator[RetiredMethod]:
    if table.version == 1:
        yield RetiredMethod("table.version", 1)
    if not table.uses_sums:  # a PyTorch model needs the rule "divided", and leaves out an empty line in any case
        if table.holdout == "inputs":
            yield RetiredMethod("table.holdout", "inputs")
        return

    if table.method == 1:
        yield RetiredMethod("table.method", 1)
    is_evaluated = not table.entry.is_report and not table.entry.uses_all_rows
    if table.version > 1 and is_evaluated and table.holdout != "secret":
        yield RetiredMethod("table.holdout", table.holdout)
    if table.version > 1 and not table.skip_empty_lines:
        yield RetiredMethod("table.skip_empty_lines", value=False)
    if table.is_regression:
        yield from _find_in_regression(table, is_private)
    if is_private:
        yield from _find_in_private_table(table)


def _find_in_regression(table: Table, is_private: bool) -> Iterator[RetiredMethod]:
    section = table.regression
    path = f"table.{table.model}.version"
    current = choose_regression_version(section.model_dump(), is_private)
    if not is_private and table.family == "poisson" and section.robust and not table.person:
        current = LEVERAGE_VERSION
    if section.version == 1:
        yield RetiredMethod(path, 1)
    elif section.version < current and not table.has_only_curves:
        yield RetiredMethod(path, section.version, _LAST_WITH_SECOND_VERSIONS)


def _find_in_private_table(table: Table) -> Iterator[RetiredMethod]:
    if table.range_method == 1 and learns_a_range(table):
        last_release = LAST_RELEASE if table.model == "additive" else _LAST_WITH_SECOND_VERSIONS
        yield RetiredMethod("table.range_method", 1, last_release)
    if table.model == "additive" and table.classes and table.method == 2:
        yield RetiredMethod("table.method", 2, _LAST_WITH_SECOND_VERSIONS)
    if table.has_solver_choice and table.solver == 1:
        yield RetiredMethod("table.solver", 1)
    if table.can_rescale and table.rescale:
        yield RetiredMethod("table.rescale", value=True)

    if table.is_regression:
        section = table.regression
        has_site_effects = len(section.site_effects) > 1
        if has_site_effects and not section.site_penalty and needs_site_penalty(section.model_dump(), is_private=True):
            yield RetiredMethod(f"table.{table.model}.site_penalty", value=False)
    if table.validation is not None and table.validation.version == 1:
        target = table.columns[table.target]
        if isinstance(target, Numeric) and target.range:
            yield RetiredMethod("table.validation.version", 1)
