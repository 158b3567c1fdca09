"""A client loses a stored release, and a dishonest parent asks for that round again with different models.

    python -m tests.security.regressions.lost_release

A release is a round's noised update, which the client keeps in its private state.

A cleanup removes `releases/000000.safetensors`, which is as large as the model, and leaves the ledger intact. The
parent deletes the upload and replaces model 0. A client that then drew fresh noise would make several releases for one
charge.

The printed JSON object has these fields:
    claimed: the number of releases that the ledger has charged.
    seen: the number of distinct releases that were uploaded.
    control: the same number with the ledger's check disabled.
    refused_by: the error that prevented further releases.
"""

import json
from collections.abc import Callable
from unittest.mock import patch

from fedbucket.client import rounds
from fedbucket.client.ledger import round_account as account
from fedbucket.protocol.stores import Store
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.federations.private import RELEASE, UPDATE, PrivateFederation, agreed_settings

MODEL = "orchard/public/models/000000.safetensors"
REPEATED_REQUESTS = 3
EXAMPLE_LEVEL_DP = "example"


def main() -> None:
    """Run the case and its control, and print the report."""
    claimed, seen, refused_by = repeat_request(EXAMPLE_LEVEL_DP, accident=remove_release)
    # The control keeps the same model, because a separate check refuses a charged round whose model has changed.
    with patch.object(account, "require_first_release"), patch.object(account, "record_release"):
        _, control, _ = repeat_request(EXAMPLE_LEVEL_DP, accident=remove_release, new_models=False)
    report = {"claimed": claimed, "seen": seen, "control": control, "refused_by": refused_by}
    print(json.dumps({"case": "lost_release", **report}))


def remove_release(state: Store) -> None:
    """Remove the release of round 0."""
    state.remove(RELEASE)


def repeat_request(
    mechanism: str, accident: Callable[[Store], None], new_models: bool = True
) -> tuple[int, int, str | None]:
    """Request round 0 several times from a client whose private state suffers an accident after each request.

    Args:
        mechanism: one of `tests.support.federations.private.MECHANISMS`.
        accident: what happens to private state before the parent asks again.
        new_models: whether the parent asks with another model each time.

    Returns:
        The number of charges for round 0, the number of distinct uploads, and the name of the client's error, if any.
    """
    federation = PrivateFederation(agreed_settings(mechanism, inboxes=False))
    federation.start()
    refused_by = None
    for attempt in range(1 + REPEATED_REQUESTS):
        federation.clock.advance(60)
        try:
            rounds.sweep(federation.client("alder"))
        except ExceptionGroup as refused:
            refused_by = type(refused.exceptions[0]).__name__
        accident(federation.states["alder"])
        federation.parent_bucket.remove(UPDATE)
        if new_models:
            shift = attempt + 1
            other_weights = {name: tensor + tensor.dtype.type(shift) for name, tensor in FIRST.items()}
            federation.parent_bucket.replace(MODEL, model_file(federation.settings, 0, other_weights))
    charge_count = federation.charges().count(("orchard", 0))
    uploaded_digests = federation.uploads()[UPDATE]
    return charge_count, len(uploaded_digests), refused_by


if __name__ == "__main__":
    main()
