"""The differential privacy mechanisms, each in its own module.

`MECHANISMS` lists those for trained weights. Rounds in which sites upload sums always use `bounded_sum`.

`mechanism_of` needs neither torch nor SciPy, so that a parent can report the noise level before a federation starts.
"""

from collections.abc import Callable, Mapping
from typing import Any

from fedbucket.client.privacy.mechanisms.bounded_sum import make_sum_mechanism
from fedbucket.client.privacy.mechanisms.dp_sgd import make_dp_sgd
from fedbucket.client.privacy.mechanisms.mechanism import Difference, Mechanism, unsatisfiable_settings
from fedbucket.client.privacy.mechanisms.ornstein_uhlenbeck import make_ornstein_uhlenbeck
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.kinds import planned_round
from fedbucket.protocol.settings import DpSgdPrivacy, FederationSettings, Guarantee, OrnsteinUhlenbeckPrivacy

__all__ = ["MECHANISMS", "Difference", "Mechanism", "mechanism_of"]

MECHANISMS: Mapping[type[Guarantee], Callable[[FederationSettings, Any, str], Mechanism]] = {
    DpSgdPrivacy: make_dp_sgd,
    OrnsteinUhlenbeckPrivacy: make_ornstein_uhlenbeck,
}


def mechanism_of(settings: FederationSettings, client: str, round_: int = 0) -> Mechanism | None:
    """Return the DP mechanism of `client` for one round of the federation; None without DP.

    Args:
        round_: matters only if sites upload sums, because each such round has its own share of the budget. All other
            federations use the same mechanism in every round.

    Raises:
        PrivacyError: no mechanism satisfies the settings. The message names the offending number.
        SettingsError: the client is not on the roster.
    """
    if settings.entry(client) is None:
        raise SettingsError(settings.name, [f"client: expected one of {', '.join(settings.roster)}, got {client!r}"])
    guarantee = settings.guarantee
    if guarantee is None:
        return None
    try:
        sum_round = planned_round(settings, round_)  # None if the sites upload trained weights
        mechanism: Mechanism
        if sum_round:
            mechanism = make_sum_mechanism(sum_round, settings, guarantee, client)
        else:
            make_mechanism = MECHANISMS[type(guarantee)]
            mechanism = make_mechanism(settings, guarantee, client)
        mechanism.check(dimension=1)  # the model's size is unknown here; `refuse_impossible_release` checks it later
    except ValueError as error:
        raise unsatisfiable_settings(settings, error) from error
    return mechanism
