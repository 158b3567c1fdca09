"""The privacy statement of a federation: the guarantee, and what lies outside it. Every output takes it from here.

In a study that is fitted from sums, training and evaluation may each spend the total ε, because they normally read
different rows. A row that is both trained on and held out bears the cost of *both totals*.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from fedbucket.protocol.privacy.promise import can_cost_both_totals, epsilon_of_both_totals, format_promised_epsilon
from fedbucket.protocol.settings import FederationSettings, Guarantee, Table
from fedbucket.protocol.settings.tables.cohort import describe_criteria

NO_PRIVACY = "Differential privacy is off: updates and models can leak training data."
EXACT_SUMS = (
    "Sites send exact sums over their rows. Exact sums can disclose individuals: in a small group, or by the "
    "difference between two studies."
)
NOT_NOISED = "These results come from your own rows, without noise, and are not covered by ε: keep them private."
SCRATCH_LEDGERS = (
    "This run was charged to scratch ledgers in its own folder, not to the sites' real budgets. The real privacy "
    "loss still adds up over all runs whose results you share."
)
# A subject and explanation for everything that ε never covers. The subjects are stored in the initial model and are
# JSON keys, so their wording is fixed.
ALWAYS_OUTSIDE = (
    ("Timing", "when each site answers; faster polling shows it more precisely"),
    ("Drop-outs and withdrawals", "whether a site takes part in a round"),
    ("Rejections and their reasons", "what the coordinator finds wrong with an update"),
    (
        "A client's refusals",
        "it stops on a file that is plainly not as agreed, a failing task, dependent rows or too many examples",
    ),
    ("Settings chosen by trial", "earlier trials on the same data that no ledger charged"),
)
SCRIPT_DUTIES = (
    "ε holds only if the script prepares each example by itself (no scaling by the site's own statistics, no "
    "oversampling), never fails because of a value, and keeps the examples out of everything else that it publishes"
)
_MAX_NAMES = 3  # column names in a sentence


@dataclass(frozen=True)
class Statement:
    """A federation's privacy guarantee and its limits.

    Attributes:
        guarantee: ε with its unit and δ, and the ε if secure aggregation fails; or that there is no guarantee.
        outside: what ε does not cover, as (subject, explanation); empty without a guarantee.
    """

    guarantee: str
    outside: tuple[tuple[str, str], ...] = ()

    def __str__(self) -> str:
        subjects = list_subjects(dict(self.outside))
        if subjects:
            return f"{self.guarantee}. Not covered by ε: {subjects}."
        return self.guarantee


def list_subjects(outside: Iterable[str]) -> str:
    """Return the subjects that lie outside a guarantee as one phrase."""
    uncapitalized = [subject[0].lower() + subject[1:] for subject in outside]
    return "; ".join(uncapitalized)


def privacy_statement(settings: FederationSettings) -> Statement:
    """Return the statement of a federation."""
    guarantee_text = format_promised_epsilon(settings)
    if guarantee_text is None:
        if settings.table and settings.table.include:
            return Statement(f"{NO_PRIVACY} Inclusion criteria: {describe_criteria(settings.table.include)}.")
        return Statement(NO_PRIVACY)

    if settings.guarantee is not None and can_cost_both_totals(settings):
        true_bound = epsilon_of_both_totals(settings.guarantee)
        guarantee_text += (
            f"; under its outdated hold-out rule (table.holdout), the true bound is ε = {true_bound:.4g} for the same "
            "unit and δ"
        )
    return Statement(guarantee_text, tuple(_list_exceptions(settings)))


def _list_exceptions(settings: FederationSettings) -> Iterator[tuple[str, str]]:
    """Yield the subject and the explanation of everything that ε does not cover."""
    assert settings.guarantee is not None, "only a guarantee has exceptions"
    if settings.table is not None:
        yield from _list_table_exceptions(settings.table, settings.guarantee, can_cost_both_totals(settings))
    else:
        yield "Declared example counts", "they are part of the public settings"
    if settings.is_external:
        yield (
            "A script's own failure or silence",
            "fedbucket does not run it, so its data can decide whether it submits",
        )
    if settings.is_external and settings.protects_examples:
        yield "A script that prepares one example from others, repeats it, or publishes it elsewhere", SCRIPT_DUTIES
    if settings.metrics.share == "open":
        yield "Metrics shared openly", "sites upload them without noise"
    if settings.table is None and settings.protects_examples:  # without a schema, model 0 stores no statement
        yield "Several examples of one person", "ε holds for one example, and grows with a person's number of them"
    yield from ALWAYS_OUTSIDE


def _list_table_exceptions(table: Table, guarantee: Guarantee, states_both_totals: bool) -> Iterator[tuple[str, str]]:
    """Yield the subject and the explanation of everything in a table study that ε does not cover.

    Args:
        states_both_totals: whether the statement already gives the ε of a row that is both trained on and held out.
    """
    learned_columns = table.learned
    if learned_columns:
        columns = ", ".join(learned_columns[:_MAX_NAMES])
        if len(learned_columns) > _MAX_NAMES:
            columns += f" and {len(learned_columns) - _MAX_NAMES} more"
        yield (
            "Ranges and levels taken from data (table.learned)",
            f"those of {columns} reveal rows, and one row can change how all others are encoded",
        )
    yield "The schema", "column names, kinds, categories, classes and declared counts are public by agreement"
    if table.include:
        yield f"The inclusion criteria ({describe_criteria(table.include)})", "they are public; ε covers who meets them"
    if table.survival is not None:
        yield "The time grid", "it is public by agreement, and `fedbucket new` proposes it from the follow-up times"
    if table.typical_sizes:
        yield "Typical sizes", "they are public by agreement, and `fedbucket new` rounds them from the data's medians"
    if table.uses_sums and table.holds_out_rows and not states_both_totals:
        yield _describe_moved_rows(table, guarantee)
    yield "Each site's file format", "its dialect is detected from the data, locally"
    if guarantee.unit == "person":
        yield "A person at several sites", "each site protects its own rows of that person, and their costs compose"
    elif guarantee.unit == "example":
        yield "Several rows of one person", "ε holds for one row, and grows with a person's number of rows"


def _describe_moved_rows(table: Table, guarantee: Guarantee) -> tuple[str, str]:
    """Return (subject, explanation) for the changes to the data that can move a row between training and evaluation."""
    epsilon = epsilon_of_both_totals(guarantee)
    cost = f"a row can then be both trained on and held out, which costs up to ε = {epsilon:.4g}"
    # A hash decides whether a row is held out. In the next two cases, it covers the row's cells and its index among
    # identical rows, so adding or erasing an identical row can move it too.
    if table.divides_identical_rows:  # an outdated rule, whose hash has no secret key
        return "A file that changes during the study", cost
    if table.holdout == "secret" and table.person is None and table.encoder is None:
        subject = "Rows corrected during the study, and a row that is erased while identical rows arrive or the reverse"
        return subject, f"{cost}; other added and erased rows, and late outcomes, are covered"
    # Name the values that decide whether a row is held out.
    if table.person:
        cells = "Identifiers"
    elif table.version == 1:  # version 1 of [table] holds out a row by a hash of its cells
        cells = "Cells"
    else:
        cells = "Inputs"
    return f"{cells} corrected during the study", f"{cost}; added and erased rows are covered"
