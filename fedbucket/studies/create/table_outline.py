"""Outline the settings of a new table study: its method, its quorum and its secure aggregation."""

from collections.abc import Mapping
from dataclasses import replace

from fedbucket.learners.kinds import kind_named
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.automatic_rates import TABLE_RATES
from fedbucket.protocol.settings.self_tuning import FIXED_TABLE_STRATEGY
from fedbucket.studies.create.builder import Outline
from fedbucket.studies.create.methods import Method, StudyOptions, choose_method
from fedbucket.studies.create.section import format_table_section
from fedbucket.studies.create.templates import DP_SGD, PRIVATE_WITHOUT_TEMPLATE
from fedbucket.table_models.proposals.defaults import MIN_QUORUM, can_mask
from fedbucket.tables.schema.proposal import SchemaProposal

_GRADIENT_OPTIONS = ("mechanism", "clip_norm", "learning_rate", "sampling_probability", "share_metrics")


def should_mask_table(masked: bool | None, num_clients: int, table: Table) -> bool:
    """Return whether to use secure aggregation. `masked` is the user's choice, and None means wherever possible."""
    is_possible = can_mask(num_clients, table.per_site)
    if masked and not is_possible:
        raise RequestError("masked", "secure aggregation needs at least three sites, and excludes results per site")
    if masked is False:
        return False
    return is_possible


def choose_table_method(table: Table, rounds: int, options: StudyOptions) -> Method:
    """Return the method of a table model that takes `rounds` by default; raises RequestError for a useless option."""
    if options.scores:
        raise RequestError("scores", "a table model has no scores of your own: leave it out")
    if options.private_score and table.uses_sums:
        raise RequestError("private_score", f"is for PyTorch models, and the {table.model} model needs none")
    if options.private_score and table.task == "regression":
        raise RequestError("private_score", "scores classes or risks: for a private r², use --model additive")
    if table.uses_sums:
        for name in _GRADIENT_OPTIONS:
            if getattr(options, name):
                raise RequestError(name, f"the {table.model} model is not trained by gradient steps: leave it out")
        return Method(rounds)
    train = {"optimizer": "sgd", "learning_rate": TABLE_RATES[table.task]}
    fixed = Method(rounds, train, FIXED_TABLE_STRATEGY)
    method = choose_method(options, fixed, PRIVATE_WITHOUT_TEMPLATE)
    if method.mechanism == DP_SGD:
        return method
    if "self_tuning" in method.strategy:
        return replace(fixed, rounds=method.rounds, strategy=method.strategy)
    return fixed


def outline_table_study(
    name: str,
    proposal: SchemaProposal,
    examples: Mapping[str, int],
    method: Method,
    public_keys: Mapping[str, str],
) -> Outline:
    """Return the outline of a study with the proposed schema."""
    table = proposal.table
    quorum = len(examples)  # a study of all rows, such as a regression, needs every site
    if table.holds_out_rows:
        quorum = min(MIN_QUORUM, quorum)
    return Outline(
        name,
        examples,
        method,
        quorum,
        public_keys,
        fallback_quorum=None if kind_named(table.model).keeps_full_quorum else quorum,
        table=format_table_section(table, proposal.ignored),
    )
