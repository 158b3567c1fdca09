"""Decide whether the additive model has pairwise interactions.

The rule reads only public settings. It must never change, because it determines a study's number of rounds, on which
parties with different versions must agree.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings.federation_fields import FederationFields
from fedbucket.protocol.settings.secure_aggregation import min_honest_clients
from fedbucket.protocol.settings.tables.table import Table

SCREENING_ROUNDS = 2  # the rounds that select which pairs of inputs get an interaction term
MAX_INPUTS = 100  # screening all pairs of this many inputs takes an update of up to 10 MB
# From this many rows on, interactions get twice the rounds, because the number of steps then limits the fit more than
# the noise does.
MANY_ROWS = 10_000
# The minimum number of declared rows for `pairs = "auto"`: in total, and per standard deviation of the DP noise.
_MIN_ROWS = 2_500
_MIN_ROWS_PER_NOISE = {"classification": 150.0, "regression": 50.0}


def can_have_pairs(table: Table) -> bool:
    """Return whether the table's model, target and inputs allow interactions."""
    if table.model != "additive" or len(table.classes) > 2:
        return False
    return 2 <= len(table.features) <= MAX_INPUTS


def count_pair_rounds(settings: FederationFields) -> int:
    """Return how many rounds screen and fit interactions; 0 for a study without them."""
    table = settings.table
    if table is None or not table.pairs or not can_have_pairs(table):
        return 0
    declared_rows = sum(entry.examples for entry in settings.client)
    num_pairs = math.comb(len(table.features), 2)
    noise_sd = _estimate_noise_sd(settings) * math.sqrt(num_pairs)  # if the budget is divided equally among the pairs
    rows_needed = max(_MIN_ROWS, _MIN_ROWS_PER_NOISE[table.task] * noise_sd)
    if table.pairs == "auto" and declared_rows < rows_needed:  # `pairs = true` applies however few the rows are
        return 0
    if declared_rows >= MANY_ROWS:
        return SCREENING_ROUNDS + 2 * settings.rounds  # a large study gets twice as many fitting rounds
    return SCREENING_ROUNDS + settings.rounds


def find_pair_conflicts(table: Table) -> Iterator[str]:
    """Yield a conflict if `pairs = true` demands interactions that the table's inputs or target do not allow."""
    if table.pairs is True and table.model == "additive" and not can_have_pairs(table):
        yield f"table.pairs: needs 2 to {MAX_INPUTS} inputs, and a number or two classes as the target: leave it out"


def _estimate_noise_sd(settings: FederationFields) -> float:
    """Return the standard deviation of the noise in one sum over all clients, if that sum spent the whole budget."""
    guarantee = settings.guarantee
    secure = settings.secure_aggregation
    if guarantee is None:
        return 0.0
    clients = len(settings.client)
    quorum = settings.round.quorum
    if secure:
        num_honest = min_honest_clients(clients, quorum, secure.colluding, secure.best_threshold(clients, quorum))
        num_honest = max(num_honest, 1)  # it is 0 or less if these settings guarantee no honest client in a sum
    else:
        num_honest = 1  # without secure aggregation, a client can rely only on its own noise
    sensitivity = 2 if guarantee.adjacency == "replace-one" else 1
    mu = float(f"{gaussian_mu(guarantee.epsilon, guarantee.delta):.9g}")  # nine digits are the same on every machine
    # Each client in a round adds noise with the standard deviation sensitivity/(μ·√num_honest), and the total of the
    # round's n clients has √n times that. If these are only a sample, their total is scaled up by clients/n.
    # The product of the three is sensitivity/μ · clients/√(n·num_honest).
    full_sd = sensitivity / mu
    return full_sd * clients / math.sqrt(settings.clients_per_round * num_honest)
