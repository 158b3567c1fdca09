"""A client's private state loses one release, and its parent asks for that round again, with models of its own choice.

    python -m tests.security.regressions.lost_release

Housekeeping removes `releases/000000.safetensors`, which is as large as the model; the privacy account stays whole. The
parent takes the upload out of its own bucket, and puts another model 0 there. The client then drew another release
each time, and had paid for one.

Prints {"case", "claimed", "seen", "control", "refused_by"}: how many releases the account has paid for, how many have
left, how many leave where nobody asks the account what was released, and which error refuses the rest.
"""

import json
from collections.abc import Callable
from unittest.mock import patch

from fedbucket.client import rounds
from fedbucket.client.ledger import round_account as account
from fedbucket.protocol.stores import Store
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.federations.private import RELEASE, UPDATE, Private, agreed

MODEL = "orchard/public/models/000000.safetensors"
ASKED_AGAIN = 3  # times


def main() -> None:
    """Print what happens, and what happened."""
    claimed, seen, refused_by = ask_again("example", lose)
    with patch.object(account, "refuse_second_release"), patch.object(account, "record_release"):
        _, control, _ = ask_again("example", lose, new_models=False)
    found = {"claimed": claimed, "seen": seen, "control": control, "refused_by": refused_by}
    print(json.dumps({"case": "lost_release", **found}))


def lose(state: Store) -> None:
    """Remove the release of round 0."""
    state.remove(RELEASE)


def ask_again(
    mechanism: str, accident: Callable[[Store], None], new_models: bool = True
) -> tuple[int, int, str | None]:
    """Return how often a client paid for round 0, how many different releases left it, and what refused any more.

    Args:
        mechanism: one of `tests.support.federations.private.MECHANISMS`.
        accident: what happens to private state before the parent asks again.
        new_models: whether the parent asks with another model each time.
    """
    federation = Private(agreed(mechanism, inboxes=False))
    federation.start()
    refused_by = None
    for attempt in range(1 + ASKED_AGAIN):
        federation.clock.advance(60)
        try:
            rounds.sweep(federation.client("alder"))
        except ExceptionGroup as refused:
            refused_by = type(refused.exceptions[0]).__name__
        accident(federation.states["alder"])
        federation.parent_bucket.remove(UPDATE)
        if new_models:
            other = {name: tensor + tensor.dtype.type(attempt + 1) for name, tensor in FIRST.items()}
            federation.parent_bucket.replace(MODEL, model_file(federation.settings, 0, other))
    return federation.charges().count(("orchard", 0)), len(federation.uploads()[UPDATE]), refused_by


if __name__ == "__main__":
    main()
