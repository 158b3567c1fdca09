"""The `[secure_aggregation]` section, with which the parent learns only the sum of a round's updates.

Clients hide their updates under random masks. The parent then announces the *cohort*, the clients whose updates it
sums, and each client *answers* with secret shares that remove the masks from that sum. At most one cohort per round
may be unmasked, because the difference between two sums could reveal a single update.
"""

from collections.abc import Iterator
from typing import Annotated

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Count, Seconds

_MIN_HONEST_CLIENTS = 2  # a sum with only one honest client would not hide that client's update


class SecureAggregation(Document):
    """How updates are masked, and how many dishonest clients the guarantee tolerates."""

    colluding: Annotated[int, Field(ge=0)] = 1
    """f, how many clients may collude with the parent, add no noise, restore old private state, or lose their keys."""
    threshold: Count | None = None
    """t, how many clients together can remove the masks; None selects the best value for the quorum."""
    lattice: int | None = None
    """Updates are integer multiples of 2^lattice; None selects the largest step that costs no privacy."""
    unmask_deadline: Seconds = 86400
    """Seconds from the freezing of a cohort, after which the round is void if fewer than t clients have answered."""

    def best_threshold(self, clients: int, quorum: int) -> int:
        """Return the threshold t: the configured value, or else a default of at most the quorum.

        With K clients of which f may collude, t = K − 2f tolerates f silent and f Byzantine clients. That is the
        default if it is below the quorum, needs no more noise, and lets only one cohort per round be unmasked.
        Otherwise the default is the quorum.

        The condition for one cohort is 2t > K + f. Two cohorts would need 2t answers, but there are at most K + f,
        because an honest client answers for one cohort, and only a colluding client for both.
        """
        if self.threshold is not None:
            return self.threshold
        f = self.colluding
        lowered = min(quorum, clients - 2 * f)
        allows_only_one_cohort = 2 * lowered > clients + f
        honest_if_lowered = min_honest_clients(clients, quorum, f, threshold=lowered)
        honest_at_quorum = min_honest_clients(clients, quorum, f, threshold=quorum)
        adds_no_noise = honest_if_lowered == honest_at_quorum  # with fewer honest clients, each must add more noise
        if allows_only_one_cohort and adds_no_noise:
            return lowered
        return quorum

    def contradictions(self, clients: int, quorum: int) -> Iterator[str]:
        """Yield the conflicts with this number of clients and this quorum."""
        f = self.colluding
        t = self.best_threshold(clients, quorum)
        num_honest = min_honest_clients(clients, quorum, f, t)
        if t > quorum:
            yield f"secure_aggregation.threshold: expected at most {quorum}, the quorum, got {t}"
        elif 2 * t <= clients + f:
            yield (
                f"secure_aggregation.threshold: expected more than {(clients + f) // 2} for {clients} sites of which "
                f"{f} may collude, got {t}. Otherwise two cohorts of one round could be unmasked, which can reveal a "
                "site's update: raise round.quorum, or lower secure_aggregation.colluding"
            )
        elif num_honest < _MIN_HONEST_CLIENTS:
            yield (
                f"round.quorum: with {quorum} of {clients} sites and {f} colluding, a sum may hold the updates of "
                f"{max(0, num_honest)} honest sites; expected a quorum that leaves at least {_MIN_HONEST_CLIENTS}"
            )


def min_honest_clients(clients: int, quorum: int, colluding: int, threshold: int) -> int:
    """Return h, the fewest honest clients whose updates are in any sum that a parent can ever read.

    There are K `clients`, of which f are `colluding`; q is the `quorum`, and t the `threshold`.

    A dishonest parent may show each client a different cohort, in order to unmask a sum over few honest clients.

    - To leave an honest client out of the sum, it needs t answers that treat that client as absent. The colluding
      clients supply f of these, so t − f must come from honest clients.
    - Each of the K − f honest clients answers once, and treats at most K − q clients as absent. The parent therefore
      collects at most (K − f)(K − q) honest reports of an absence.

    Dividing these reports by the t − f that each omission needs gives the most honest clients that can be left out:

        h = (K − f) − ⌊(K − f)(K − q)/(t − f)⌋
    """
    honest_clients = clients - colluding
    reports_per_omission = threshold - colluding
    if reports_per_omission <= 0:  # the colluding clients alone reach the threshold
        return 0
    absence_reports = honest_clients * (clients - quorum)
    most_missing = absence_reports // reports_per_omission
    return honest_clients - most_missing
