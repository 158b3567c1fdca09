"""The secret shares that a cohort's members dealt, and the reconstruction of masks from the clients' answers.

Each share is checked against the commitment that its dealer published with the update, and so is the secret that t
shares reconstruct. Any t answers therefore give the same masks and the same model.
"""

from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from numpy.typing import NDArray

from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.cohorts import absent, cohort_sha256
from fedbucket.protocol.masking.numbers import BODY, threshold
from fedbucket.protocol.masking.shamir import combine
from fedbucket.protocol.records import Cohort, Dealt, Shares, UnmaskAnswer, UnmaskRequest
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights.file import Piece, WeightFile


@dataclass(frozen=True)
class Unmasking:
    """A cohort whose masks are to be removed.

    Attributes:
        files: the members' updates, in the cohort's order.
        model_sha256: the digest of the round's global model.
        context: as `exchange.public.masking_context` returns it; None for the digest of the settings.
    """

    settings: FederationSettings
    cohort: Cohort
    files: Sequence[WeightFile]
    model_sha256: str
    context: str | None = None

    def requests(self, clients: Sequence[str]) -> Iterator[UnmaskRequest]:
        """Yield the unmasking request for each of `clients`."""
        rows = [_array(file, "sealed") for file in self.files]
        for client in clients:
            yield self._request(client, self.settings.roster.index(client), rows)

    def accepts(self, answer: UnmaskAnswer) -> bool:
        """Return whether an answer is for this cohort, and all its shares match their dealers' commitments."""
        if answer.cohort_sha256 != self._sha256 or answer.client not in self.settings.roster:
            return False
        if sorted(answer.shares) != self.members:
            return False
        place = self.settings.roster.index(answer.client) + 1
        return all(shares is None or self._are_dealt(dealer, place, shares) for dealer, shares in answer.shares.items())

    def lacking(self, answers: Sequence[UnmaskAnswer]) -> dict[str, int]:
        """Return how many more shares each member's masks need. If none is above 0, all masks can be removed."""
        given = {dealer: sum(answer.shares[dealer] is not None for answer in answers) for dealer in self.members}
        return {dealer: threshold(self.settings) - count for dealer, count in given.items()}

    def secrets_of(self, dealer: str, answers: Sequence[UnmaskAnswer]) -> Shares | None:
        """Reconstruct the secrets of one member's remaining masks; None if they do not match its commitments.

        Args:
            answers: accepted answers, at least t of which have the dealer's shares.
        """
        roster = self.settings.roster
        found = {}
        holders = [(answer, shares) for answer in answers if (shares := answer.shares[dealer]) is not None]
        for client in (dealer, *self._absent):  # the dealer's id stands for its own mask
            number = 0 if client == dealer else roster.index(client) + 1
            by_place = {
                roster.index(answer.client) + 1: int(given.own if client == dealer else given.pairs[client], 16)
                for answer, given in holders[: threshold(self.settings)]
            }
            secret = combine(by_place).to_bytes(32)
            if not self._is_committed(dealer, number, 0, secret):
                return None
            found[client] = secret.hex()
        return Shares(own=found.pop(dealer), pairs=found)

    def are_secrets(self, secrets: Mapping[str, Shares]) -> bool:
        """Return whether these are the secrets of all masks that are left in the sum, by member."""
        return sorted(secrets) == self.members and all(
            self._are_dealt(dealer, 0, theirs) for dealer, theirs in secrets.items()
        )

    @property
    def members(self) -> list[str]:
        """Return the members' ids, sorted."""
        return [member.client for member in self.cohort.members]

    @cached_property
    def _absent(self) -> list[str]:
        return absent(self.settings.roster, self.members)

    @cached_property
    def _sha256(self) -> str:
        return cohort_sha256(self.model_sha256, [self._dealt(number, b"", b"") for number in range(len(self.files))])

    @cached_property
    def _commitments(self) -> Mapping[str, NDArray[Any]]:
        return {client: _array(file, "commit") for client, file in zip(self.members, self.files, strict=True)}

    @cached_property
    def _binding(self) -> Binding:
        return Binding(self.context or self.settings.sha256, self.cohort.round, self.model_sha256)

    def _request(self, client: str, place: int, rows: Sequence[NDArray[Any]]) -> UnmaskRequest:
        dealt = [
            self._dealt(number, row[place].tobytes(), self._commitments[dealer][:, place + 1].tobytes())
            for number, (dealer, row) in enumerate(zip(self.members, rows, strict=True))
        ]
        return UnmaskRequest(
            federation=self.settings.name,
            round=self.cohort.round,
            client=client,
            model_sha256=self.model_sha256,
            members=tuple(dealt),
        )

    def _dealt(self, number: int, row: bytes, commitments: bytes) -> Dealt:
        body = self.files[number].layout.metadata[BODY]
        return Dealt(
            client=self.members[number], body_sha256=body, row=b64encode(row), commitments=b64encode(commitments)
        )

    def _are_dealt(self, dealer: str, place: int, shares: Shares) -> bool:
        if sorted(shares.pairs) != self._absent:
            return False
        pairs = [(self.settings.roster.index(client) + 1, share) for client, share in shares.pairs.items()]
        return all(
            self._is_committed(dealer, number, place, bytes.fromhex(share))
            for number, share in [(0, shares.own), *pairs]
        )

    def _is_committed(self, dealer: str, number: int, place: int, value: bytes) -> bool:
        committed: bytes = self._commitments[dealer][number, place].tobytes()
        return committed == self._binding.commitment(dealer, number, place, value)


def _array(file: WeightFile, name: str) -> NDArray[Any]:
    """Read a whole byte tensor, in its shape."""
    tensor = file.layout.tensors[name]
    (found,) = file.read([Piece(name, 0, tensor.count)])
    return found.reshape(tensor.shape)
