"""Decide which clients to exclude after secure aggregation faults that two clients blame on each other.

A client that reports an invalid share is in dispute with its dealer, if that made the round void. One of the two is at
fault, but nobody can tell which. The parent excludes the smallest set of clients that covers all disputes, and revises
that set as disputes are added. On its own, this would let a Byzantine client get an honest one excluded from a
federation that can spare one client, and then stay silent itself. A client therefore becomes a suspect once its silence
has voided a round in which its opponent was excluded, and suspects are excluded first.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from fedbucket.protocol.records import Outcome

_MAX_FAULTY = 10  # the largest set of faulty clients that is searched (2^10 branches); no federation tolerates more

Dispute = tuple[str, str]


def excluded(outcome: Outcome | None, colluding: int) -> frozenset[str]:
    """Return the clients whose updates and answers are ignored after a round with this outcome.

    Args:
        colluding: f, the largest number of faulty clients.
    """
    if outcome is None:
        return frozenset()
    faulty = set(outcome.faulty)
    unexplained = [dispute for dispute in outcome.disputes if not faulty & set(dispute)]
    return frozenset(faulty | smallest_cover(unexplained, outcome.suspects, colluding - len(faulty)))


def add_faults(
    outcome: Outcome,
    colluding: int,
    disputes: Collection[Dispute] = (),
    faulty: Collection[str] = (),
    silent: Collection[str] = (),
) -> Outcome:
    """Add a void round's new faults to `outcome`, which holds only those of earlier rounds.

    Args:
        colluding: as for `excluded`.
        disputes: the new disputes, each as (dealer, complainant).
        faulty: clients whose shares do not reconstruct the secret that they committed to.
        silent: clients that were asked for an update or for shares, and gave no valid answer.
    """
    left_out = excluded(outcome, colluding)
    still_asked_but_silent = set(silent) - left_out
    known = set(outcome.disputes)
    cleared = set()
    accused = set()
    for dealer, complainant in known:
        for client, opponent in ((dealer, complainant), (complainant, dealer)):
            if client in left_out and opponent in still_asked_but_silent:
                cleared.add(client)
                accused.add(opponent)
    suspects = (set(outcome.suspects) - cleared) | accused
    has_new_fault = not (known >= set(disputes) and set(outcome.faulty) >= set(faulty))
    return outcome.model_copy(
        update={
            "disputes": tuple(sorted(known | set(disputes))),
            "suspects": tuple(sorted(suspects)),
            "faulty": tuple(sorted({*outcome.faulty, *faulty})),
            "forgiven": has_new_fault,
        }
    )


def disputes_of(lacking: Mapping[str, int], refused: Mapping[str, Collection[str]]) -> set[Dispute]:
    """Return the complaints that made the round void. Other complaints exclude nobody, because they may be false.

    Args:
        lacking: by dealer, how many more shares its masks need.
        refused: by dealer, the clients that report an invalid share.
    """
    return {(dealer, client) for dealer, by in refused.items() if 0 < lacking[dealer] <= len(by) for client in by}


def smallest_cover(
    disputes: Sequence[Dispute], suspects: Collection[str] = (), colluding: int = _MAX_FAULTY
) -> set[str]:
    """Return a set of clients that includes a party to every dispute, with as few non-suspects as possible.

    Ties go to the smallest set, then to the one with the most dealers, then to the first by id.

    Args:
        disputes: each as (dealer, complainant).
        colluding: a set larger than this is chosen only if there is no other.

    Returns:
        The set; empty if it would need more than `_MAX_FAULTY` clients.
    """
    dealers = {dealer for dealer, _ in disputes}

    def price(cover: frozenset[str]) -> tuple[bool, int, int, int, list[str]]:
        return len(cover) > colluding, len(cover - set(suspects)), len(cover), len(cover - dealers), sorted(cover)

    covers = list(_covers(disputes, _MAX_FAULTY))
    cheapest: frozenset[str] = min(covers, key=price) if covers else frozenset()
    return set(cheapest)


def _covers(disputes: Sequence[Dispute], size: int) -> Iterator[frozenset[str]]:
    """Yield the sets of at most `size` clients that cover all disputes, by branching on the first dispute."""
    if not disputes:
        yield frozenset()
    elif size:
        for client in disputes[0]:
            rest = [dispute for dispute in disputes if client not in dispute]
            for cover in _covers(rest, size - 1):
                yield cover | {client}
