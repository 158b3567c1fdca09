"""Find studies that may have cost more privacy than the ledger has charged, because of an outdated hold-out rule.

The ledger counts only the larger of a study's training and evaluation costs. That is valid only if no row is used for
both, and some hold-out rules of earlier versions do not ensure this. The ledger's entries do not show a study's rule,
so a study with a safe rule gets a `DisjointSets` note beside the ledger. For a study without a note, the rule is read
from the copy of its settings in private state.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from fedbucket.client.ledger.chain import Chain
from fedbucket.client.ledger.totals import compose_costs
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.privacy.promise import can_cost_both_totals
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationName, FederationSettings, Sha256
from fedbucket.protocol.stores import Store, exists


class DisjointSets(Document):
    """`ledger/DATASET.notes/NAME.disjoint-sets.json`, which is stored before an evaluation round is charged."""

    federation: FederationName
    settings_sha256: Sha256


class TrueBound(NamedTuple):
    """A ledger's ε, at its budget's δ, if the training and evaluation totals of `studies` are added up."""

    studies: tuple[str, ...]
    epsilon: float

    def __str__(self) -> str:
        studies = ", ".join(self.studies)
        return f"the true bound is ε = {self.epsilon:.4g}, because of an outdated hold-out rule in {studies}"


def note_disjoint_sets(state: Store, dataset: str, settings: FederationSettings) -> None:
    """Store a note if the study's hold-out rule keeps its training rows and evaluation rows disjoint."""
    if not can_cost_both_totals(settings):  # no row can bear both the training cost and the evaluation cost
        note = DisjointSets(federation=settings.name, settings_sha256=settings.sha256)
        with suppress(AlreadyExists):
            state.create(str(keys.DisjointSets(dataset, settings.name)), note.to_bytes())


def find_true_bound(state: Store, chain: Chain, delta: float) -> TrueBound | None:
    """Return the corrected ε of a ledger that has undercharged studies with an outdated hold-out rule.

    Return None if the ledger has no such study.
    """
    return compute_true_bound(chain, delta, partial(_has_disjoint_sets, state, chain.genesis.dataset))


def compute_true_bound(chain: Chain, delta: float, has_disjoint_sets: Callable[[str], bool]) -> TrueBound | None:
    """Compute the result of `find_true_bound` without reading the store.

    Args:
        has_disjoint_sets: returns whether the named study keeps its training rows and evaluation rows disjoint.
    """
    # The chain keys each study's name and cost by the digest of its settings. `evaluation.events` holds the charged
    # releases on held-out rows, so it is empty for a study that has only trained.
    evaluated_studies = {chain.federations[digest] for digest, cost in chain.costs.items() if cost.evaluation.events}
    outdated_studies = {name for name in evaluated_studies if not has_disjoint_sets(name)}
    if not outdated_studies:
        return None
    costs = []
    for digest, cost in chain.costs.items():
        is_outdated = chain.federations[digest] in outdated_studies
        costs.append(cost.with_both_totals() if is_outdated else cost)
    return TrueBound(tuple(sorted(outdated_studies)), compose_costs(costs, delta))


def _has_disjoint_sets(state: Store, dataset: str, name: str) -> bool:
    if exists(state, str(keys.DisjointSets(dataset, name))):
        return True
    if not exists(state, str(keys.Settings(name))):
        return False  # the rule is unknown, so assume that it is unsafe
    return not can_cost_both_totals(read_settings(state, name))
