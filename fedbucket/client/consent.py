"""Check that a federation's settings stay within the limits of the client's agreement.

The checks run before the client writes anything. A refusal lists all objections at once.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache

from fedbucket.client.table_choice import describe_other_person
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import AlreadyExists, ConsentRefused, NotFound
from fedbucket.protocol.privacy.guarantee import if_masks_fail
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail, format_promised_epsilon
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings, Guarantee
from fedbucket.protocol.settings.retired import require_current_methods
from fedbucket.protocol.settings.sampling import compute_sampled_epsilon, list_false_claims
from fedbucket.protocol.stores import Store, exists


class Agreed(Document):
    """In private state: the digest of the settings that the client has accepted under this federation name."""

    federation: str
    settings_sha256: str


def check(client: ClientSettings, federation: str, settings: FederationSettings) -> Agreement:
    """Return the agreement under which `client` takes part.

    Raises:
        ConsentRefused: the federation is outside what was agreed; every objection is listed.
    """
    agreement = require_agreement(client, federation)
    objections = _list_objections(client, agreement, settings)
    if objections:
        lines = "\n".join(f"  {objection}" for objection in objections)
        raise ConsentRefused(f"{client.id} does not agree to {federation}; nothing was sent:\n{lines}")
    return agreement


def check_round(client: ClientSettings, settings: FederationSettings, round_: int) -> None:
    """Raise ConsentRefused for a round of a retired method, or one beyond the last, which the agreed ε omits."""
    require_current_methods(settings)
    if round_ >= settings.total_rounds:
        raise ConsentRefused(
            f"{client.id} agreed to {settings.total_rounds} rounds of {settings.name}, numbered from 0, but round "
            f"{round_} is open; nothing was sent: more rounds need a new study with a new name"
        )


def require_agreement(client: ClientSettings, federation: str) -> Agreement:
    """Return the client's agreement on `federation`; raises ConsentRefused if there is none."""
    agreement = client.agreement_on(federation)
    if agreement is None:
        raise ConsentRefused(f"{client.id} has no [[agreement]] on {federation!r} in its settings; nothing was sent")
    return agreement


def bind_settings(state: Store, client: str, settings: FederationSettings) -> bool:
    """Record in private state that the federation's name stands for these settings.

    Raise ConsentRefused if the name is already bound to other settings. The client stores its answer to each round,
    the *release*, under the federation's name. Without this check, the releases to an earlier federation of the same
    name would be mistaken for releases to the new federation.

    Returns:
        Whether the client sees this federation for the first time.
    """
    key = str(keys.Agreed(settings.name))
    expected = _encode_agreed(settings.name, settings.sha256)
    is_new = False
    try:
        stored = state.read(key)
    except NotFound:
        # This file is written before the first release, so a release without it means that the file was lost. Check
        # for the file again after listing the releases, because another process may have written both in between.
        has_released = any(
            isinstance(keys.parse(info.key), keys.Release) for info in state.list(keys.releases(settings.name))
        )
        if has_released and not exists(state, key):
            raise ConsentRefused(
                f"{key} in {state.url} is lost, and {client} has released something under the name {settings.name!r}; "
                "nothing was sent, because the settings of that release are now unknown: restore the file"
            ) from None
        with suppress(AlreadyExists):
            state.create(key, expected)
            is_new = True
        stored = state.read(key)
    if stored != expected:
        raise ConsentRefused(
            f"{client} has already taken part with different settings under the name {settings.name!r}; nothing was "
            "sent: a new study needs a new name"
        )
    return is_new


@lru_cache(maxsize=16)  # the same bytes in every round
def _encode_agreed(federation: str, settings_sha256: str) -> bytes:
    return Agreed(federation=federation, settings_sha256=settings_sha256).to_bytes()


def _list_objections(client: ClientSettings, agreement: Agreement, settings: FederationSettings) -> list[str]:
    """Return one message for each way in which the settings break the client's agreement."""
    objections = []
    if settings.name != agreement.federation:
        objections.append(f"the settings are for {settings.name!r}, but the agreement is for {agreement.federation!r}")
    if agreement.settings_sha256 is None:
        objections.append(
            f"settings_sha256 is not pinned; to agree to the settings as they are, set it to {settings.sha256}"
        )
    elif agreement.settings_sha256 != settings.sha256:
        objections.append(
            f"settings_sha256 is pinned to {agreement.settings_sha256}, the settings have {settings.sha256}"
        )
    if settings.secure_aggregation is not None and agreement.key is None:
        objections.append("secure aggregation is on, but the agreement has no key: create one with `fedbucket keygen`")

    objections += _privacy_objections(client, agreement, settings)
    person_column_objection = describe_other_person(client, settings)
    if person_column_objection:
        objections.append(person_column_objection)

    if agreement.max_rounds is not None and settings.rounds > agreement.max_rounds:
        objections.append(
            f"rounds is {settings.rounds}, but the agreement allows at most {agreement.max_rounds} (max_rounds)"
        )
    if settings.metrics.share == "open" and not agreement.share_metrics:
        objections.append(f"metrics.share is {settings.metrics.share!r}, but the agreement does not set share_metrics")
    entry = settings.entry(client.id)
    if entry is None:
        objections.append(f"{client.id} is not on the roster: {settings.roster}")
    elif agreement.max_examples is not None and entry.examples > agreement.max_examples:
        objections.append(
            f"examples of {client.id} is {entry.examples}, but the agreement allows at most {agreement.max_examples} "
            "(max_examples)"
        )
    return objections


def _privacy_objections(client: ClientSettings, agreement: Agreement, settings: FederationSettings) -> list[str]:
    """Return the objections to the privacy mechanism, its ε, and the unit that it protects."""
    guarantee = settings.guarantee
    budget = client.budget
    objections = []
    if settings.privacy.mechanism not in agreement.mechanisms:
        objections.append(
            f"privacy.mechanism is {settings.privacy.mechanism!r}, but the agreement allows "
            f"{list(agreement.mechanisms)} (mechanisms)"
        )
    if guarantee is None:  # no differential privacy
        if agreement.max_epsilon is not None and "mechanisms" not in agreement.model_fields_set:
            objections.append(
                f"the study has no differential privacy, but the agreement limits ε to {agreement.max_epsilon:g} "
                '(max_epsilon); to send updates without noise, set mechanisms = ["none"]'
            )
        return objections

    objections += list_false_claims(settings)  # the settings may state a smaller ε than their noise gives
    delta = budget.delta if budget else guarantee.delta
    objections += _epsilon_objections(agreement, settings, guarantee, delta)
    objections += _unmasked_objections(agreement, settings, guarantee, delta)
    if budget is None:
        objections.append("the site's settings have no [budget]: add one to allow privacy spending")
    elif (budget.unit, budget.adjacency) != (guarantee.unit, guarantee.adjacency):
        objections.append(
            f"the study protects one {guarantee.unit} ({guarantee.adjacency}), "
            f"the budget is for one {budget.unit} ({budget.adjacency})"
        )
    return objections


def compute_epsilon_at(settings: FederationSettings, guarantee: Guarantee, delta: float) -> float | None:
    """Return a private study's ε at another δ; None if its mechanism cannot convert it."""
    # Sampled rounds have no closed formula for ε at another δ, so the accountant must compute it.
    if settings.samples_rounds and delta != guarantee.delta:
        return compute_sampled_epsilon(settings, delta)
    return guarantee.epsilon_at(delta)


def _epsilon_objections(
    agreement: Agreement, settings: FederationSettings, guarantee: Guarantee, delta: float
) -> Iterator[str]:
    """Yield an objection unless the federation's ε at the budget's `delta` is within the agreement's limit."""
    limit = agreement.max_epsilon
    if limit is None:
        yield f"max_epsilon is not set; the study asks for {format_promised_epsilon(settings)}"
        return

    # With secure aggregation, the message also states the ε that remains if the aggregation fails.
    unmasked_note = if_masks_fail(epsilon_if_masks_fail(settings), guarantee.in_words)
    requested_epsilon_text = f"privacy.epsilon is {guarantee.epsilon:g} ({guarantee.in_words}){unmasked_note}"
    epsilon = compute_epsilon_at(settings, guarantee, delta)
    if epsilon is None:
        yield (
            f"{requested_epsilon_text}; {guarantee.title} cannot convert that to the budget's δ = {delta:g}: "
            "expected the same δ in both"
        )
        return
    if epsilon <= limit:
        return

    if delta != guarantee.delta:
        requested_epsilon_text += f", which is ε = {epsilon:.4g} at the budget's δ = {delta:g}"
    yield f"{requested_epsilon_text}, but the agreement allows at most {limit:g} (max_epsilon)"


def _unmasked_objections(
    agreement: Agreement, settings: FederationSettings, guarantee: Guarantee, delta: float
) -> Iterator[str]:
    """Yield an objection if the ε that remains when secure aggregation fails is too large at the budget's `delta`."""
    limit = agreement.max_epsilon_if_masks_fail
    if limit is None:
        return
    unmasked_epsilon = epsilon_if_masks_fail(settings)
    if unmasked_epsilon is None:  # each client adds the full noise, so ε does not rely on secure aggregation
        return

    epsilon: float | None
    if settings.samples_rounds:
        epsilon = compute_sampled_epsilon(settings, delta, masks_fail=True)
    else:
        unmasked_guarantee = guarantee.model_copy(update={"epsilon": unmasked_epsilon})
        epsilon = unmasked_guarantee.epsilon_at(delta)  # None if the mechanism cannot convert ε to this δ
    if epsilon is not None and epsilon <= limit:
        return
    yield (
        f"if secure aggregation fails, ε = {unmasked_epsilon:.4g} ({guarantee.in_words}), but the agreement allows at "
        f"most {limit:g} at δ = {delta:g} (max_epsilon_if_masks_fail)"
    )


def list_warnings(client: ClientSettings, settings: FederationSettings) -> list[str]:
    """Return warnings about risks that the client's agreement allows without stating them explicitly."""
    agreement = require_agreement(client, settings.name)
    warnings = []
    if agreement.max_epsilon_if_masks_fail is None and epsilon_if_masks_fail(settings) is not None:
        warnings.append(
            f"{settings.name} has {format_promised_epsilon(settings)}: set max_epsilon_if_masks_fail to limit the ε if "
            f"secure aggregation fails"
        )
    other_agreements = [other for other in client.agreement if other is not agreement]
    same_key_studies = [other.federation for other in other_agreements if other.key == agreement.key]
    if agreement.key is not None and same_key_studies:
        warnings.append(
            f"the masking key of {settings.name} also serves {', '.join(same_key_studies)}: whoever obtains it can "
            "unmask this site's uploads to all of them. Run `fedbucket keygen` for each study"
        )
    return warnings
