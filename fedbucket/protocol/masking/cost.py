"""What secure aggregation costs per round beside the model, which grows steeply with the number of clients K.

Each client deals K + 1 secrets to K clients. An upload and an unmasking request therefore grow with K², and the bytes
of a whole round with K³. `python -m benchmarks.masked_round` measures both the bytes and the time.
"""

from fedbucket.protocol.masking.numbers import HASH_BYTES, SEAL_BYTES, SHARE_BYTES
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import duration, group_digits, size

_MAX_UNWARNED_CLIENTS = 100
_BASE64_GROWTH = 4 / 3
_JSON_BYTES_PER_MEMBER = 130  # in a request: an id, a digest and the field names
# CPU seconds on the machine of the benchmarks.
_CLIENT_SECONDS_PER_SHARE = 1.2e-5  # to hash, encrypt and check it
_CLIENT_SECONDS_PER_TERM = 1.5e-8  # each share is a polynomial of about K terms
_PARENT_SECONDS_PER_PAIR = 1.2e-4  # of clients: to check the share that one reveals for the other
_PARENT_SECONDS_PER_SHARE = 3e-7  # to relay it


def count_share_bytes(clients: int) -> int:
    """Return the bytes of the sealed shares and the commitments in one masked update (see `masked_tensors`)."""
    secrets = clients + 1
    commitments = secrets * (clients + 1) * HASH_BYTES
    return commitments + clients * (secrets * SHARE_BYTES + SEAL_BYTES)


def estimate_request_bytes(clients: int) -> int:
    """Return the size of one client's unmasking request, if no client is absent."""
    secrets = clients + 1
    bytes_per_member = secrets * (SHARE_BYTES + HASH_BYTES) + SEAL_BYTES
    return clients * round(_BASE64_GROWTH * bytes_per_member + _JSON_BYTES_PER_MEMBER)


def estimate_seconds(clients: int) -> tuple[float, float]:
    """Return the CPU seconds of a round at one client and at the parent, for a small model and many clients."""
    shares_per_client = clients**2
    client_seconds = shares_per_client * (_CLIENT_SECONDS_PER_SHARE + clients * _CLIENT_SECONDS_PER_TERM)
    parent_seconds = clients**2 * _PARENT_SECONDS_PER_PAIR + clients * shares_per_client * _PARENT_SECONDS_PER_SHARE
    return client_seconds, parent_seconds


def warn_of_many_masked_sites(settings: FederationSettings) -> list[Notice]:
    """Warn of the time and the bytes of secure aggregation, if a study uses it with over 100 sites."""
    clients = len(settings.client)
    if settings.secure_aggregation is None or clients <= _MAX_UNWARNED_CLIENTS:
        return []
    client_seconds, parent_seconds = estimate_seconds(clients)
    round_seconds = clients * client_seconds + parent_seconds
    upload_bytes = count_share_bytes(clients)
    request_bytes = estimate_request_bytes(clients)
    round_bytes = clients * (upload_bytes + request_bytes)
    rounds = settings.total_rounds
    notice = Notice(
        "many-masked-sites",
        f"Secure aggregation among {group_digits(clients)} sites adds about {duration(round_seconds)} of CPU time and "
        f"{size(round_bytes)} to each round, and {duration(rounds * round_seconds)} and {size(rounds * round_bytes)} "
        "to the whole study.",
        f"Per round, each site computes for {duration(client_seconds)}, uploads {size(upload_bytes)} and downloads "
        f"{size(request_bytes)} beside the model. The coordinator computes for {duration(parent_seconds)}.",
        "Allow for that in round.deadline and in the parties' time limits, or use fewer sites or rounds.",
    )
    return [notice]
