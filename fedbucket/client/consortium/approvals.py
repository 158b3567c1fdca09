"""Read a person's decision on a study from the client's approval store, and check that it covers the study.

A client that leaves a study after approving it records a *departure*. A member *closes* a finished study by deleting
its masking key and freeing its reserved budget.
"""

from typing import Literal

from fedbucket.client.consortium.expiry import is_expiry_confirmed, note_clock
from fedbucket.client.consortium.member import Member
from fedbucket.client.ledger.open_metrics import shares_open_metrics
from fedbucket.client.table_choice import select_table
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import DeclineCode, Departure, DepartureCode, Members, Opening
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.errors import ConsentRefused, InvalidDocument
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.outages import is_folder
from fedbucket.protocol.privacy.guarantee import format_guarantee, gaussian_epsilon, gaussian_mu
from fedbucket.protocol.privacy.promise import state_total_epsilon
from fedbucket.protocol.settings import Budget, Count, FederationName, FederationSettings, Identifier, Sha256
from fedbucket.protocol.settings.sampling import compute_sampled_epsilon, list_false_claims
from fedbucket.protocol.stores import Store, exists


class Approval(Document):
    """`approvals/approval.json`: what a person reviewed and decided. It never leaves the organisation.

    Attributes:
        answer: "ready" if the person approved the study; otherwise, the reason for declining it.
        members: the member list whose fingerprint the person confirmed; None for a refusal.
        task_sha256: the digest of the task module that may run; None for the built-in task.
        rounds: only the first `rounds` rounds may be released; None allows all rounds.
        other_budget: the budget of a separate ledger, if the study's privacy unit differs from the unit of the client's
            own budget. The study is then charged to that ledger.
        decided_at, expires_at: seconds since 1970.
    """

    federation: FederationName
    client: Identifier
    settings_sha256: Sha256
    answer: Literal["ready"] | DeclineCode
    members: Members | None = None
    task_sha256: Sha256 | None = None
    rounds: Count | None = None
    other_budget: Budget | None = None
    approver: str
    decided_at: int
    expires_at: int


class Revocation(Document):
    """`approvals/revocation.json`: a person has withdrawn the client from a study."""

    federation: FederationName
    approver: str
    decided_at: int


def find_approval(member: Member, federation: str) -> Approval | None:
    """Return the decision on a study; None if nobody has decided."""
    return find(member.approvals, str(keys.Approval(federation)), Approval)


def list_approvals(member: Member, consortium: str) -> list[Approval]:
    """Return all decisions on a consortium's studies, oldest first."""
    listing = list_keys(member.approvals, f"{consortium}/approvals/", keys.Approval)
    oldest_first = sorted(listing, key=lambda key: (listing[key].created, key))
    approvals = [find_approval(member, key.federation) for key in oldest_first]
    return [approval for approval in approvals if approval is not None]


def departure_reason(member: Member, federation: str, approval: Approval | None) -> DepartureCode | None:
    """Return why the client has left a study for good; None if it has not. An expiry counts once it is confirmed."""
    if exists(member.approvals, str(keys.Revocation(federation))):
        return "withdrawn"
    if approval is not None and is_expiry_confirmed(member, federation, approval.expires_at):
        return "expired"
    # The client also copies its departure from the parent's bucket. This keeps the departure in force if the approval
    # store is restored from an older backup.
    return find_departure(member.state, federation, member.id)


def find_departure(store: Store, federation: str, client: str) -> DepartureCode | None:
    """Return why a client left a study, or None if the bucket has no departure. A damaged record means "withdrawn"."""
    try:
        departure = find(store, str(keys.Departure(federation, client)), Departure)
    except InvalidDocument:
        return "withdrawn"
    return departure.reason if departure else None


def drop_closed_studies(member: Member, consortium: str, studies: list[str]) -> list[str]:
    """Return the studies that the member has not closed. This takes one listing, instead of one request per study."""
    if not studies:
        return []
    # The markers of closed studies lie under the same prefix as the member's decisions.
    stored = {info.key for info in member.state.list(keys.kept_decisions(consortium))}
    return [study for study in studies if str(keys.Closed(study)) not in stored]


def has_ended(member: Member, federation: str) -> bool:
    """Return whether the client will release nothing more to a study, whatever the parent does."""
    if exists(member.state, str(keys.Closed(federation))):
        return True
    approval = find_approval(member, federation)
    if departure_reason(member, federation, approval) is not None:
        return True
    return approval is not None and approval.answer != "ready"


def poll_has_ended(member: Member, federation: str) -> bool:
    """Return whether the member needs no key and no reservation for a study any longer.

    The time is noted first, so that an expiry is confirmed even if the parent is unreachable.
    """
    if is_folder(member.approvals):  # a cloud store confirms it by its own clock
        approval = find_approval(member, federation)
        if approval is not None:
            note_clock(member, federation, approval.expires_at)
    return has_ended(member, federation) or has_started_without(member, federation)


def has_started_without(member: Member, federation: str) -> bool:
    """Return whether the opening that the member keeps leaves it out, as it does if its approval came too late."""
    opening = find(member.state, str(keys.Opening(federation)), Opening)
    return opening is not None and opening.outcome == "started" and member.id not in opening.ready


def list_vanished_studies(member: Member, consortium: str, published: list[str]) -> list[str]:
    """Return the studies that the member takes part in, but that are not among those `published` by the parent."""
    decisions = list_keys(member.state, keys.kept_decisions(consortium), keys.KeptDecision)
    unpublished = [key.federation for key in decisions if key.federation not in published]
    return [study for study in unpublished if not has_ended(member, study)]


def check_approval_is_own(member: Member, federation: str, approval: Approval) -> None:
    """Raise ConsentRefused unless the approval was given by this client, for a study of this name."""
    if (approval.federation, approval.client) != (federation, member.id):
        where = f"{keys.Approval(federation)} in {member.approvals.url}"
        raise ConsentRefused(f"{where} is the decision of {approval.client} on {approval.federation}; nothing was sent")


def check_approval(member: Member, settings: FederationSettings, approval: Approval) -> None:
    """Raise ConsentRefused unless the approval was given by this client, for exactly this study."""
    check_approval_is_own(member, settings.name, approval)
    where = f"{keys.Approval(settings.name)} in {member.approvals.url}"
    if approval.settings_sha256 != settings.sha256:
        raise ConsentRefused(
            f"{where} is for the settings {approval.settings_sha256}, but {settings.name} has {settings.sha256}; "
            "nothing was sent"
        )
    if approval.answer != "ready":
        return  # a refusal approves no task, member list or mechanism
    if settings.study is None or approval.task_sha256 != settings.study.task_sha256:
        raise ConsentRefused(f"{where} approves different task code than {settings.name} uses; nothing was sent")
    if approval.members is None:
        raise ConsentRefused(f"{where} has no confirmed member list; nothing was sent")
    check_members(member, settings, approval.members)
    check_mechanism(member, settings)


def check_mechanism(member: Member, settings: FederationSettings) -> None:
    """Raise ConsentRefused unless the member accepts the study's mechanism, its metrics, and its ε without masks."""
    accepted_mechanisms = member.membership(settings.name).mechanisms
    mechanism = settings.privacy.mechanism
    problem = None
    if accepted_mechanisms is not None and mechanism not in accepted_mechanisms:
        problem = f"uses the mechanism {mechanism!r}" if settings.uses_dp else "has no differential privacy"
    elif accepted_mechanisms is not None and "none" not in accepted_mechanisms and shares_open_metrics(settings):
        problem = 'sends metrics without noise (metrics.share = "open")'
    if accepted_mechanisms is not None and problem is not None:
        raise ConsentRefused(
            f"{settings.name} {problem}, and {member.id} accepts only {list(accepted_mechanisms)} (`mechanisms` in "
            "[[consortium]] of client.toml). Nothing was sent: decline the study with the code `privacy`, or change "
            "that setting, as `fedbucket join --no-require-dp` does"
        )
    # A study that samples rows in each round states both its noise and its ε. Recompute ε from the noise.
    false_claims = "; ".join(list_false_claims(settings))
    if false_claims:
        raise ConsentRefused(
            f"{settings.name} understates its privacy cost: {false_claims}. Nothing was sent: decline the study with "
            "the code `privacy`"
        )
    _check_epsilon_if_masks_fail(member, settings)


def _check_epsilon_if_masks_fail(member: Member, settings: FederationSettings) -> None:
    """Raise ConsentRefused if the ε that remains when secure aggregation fails exceeds the member's limit.

    With secure aggregation, each site may add only a share of the noise. If the masks that hide its update fail, that
    share is its only protection, so ε is larger.
    """
    limit = member.membership(settings.name).max_epsilon_if_masks_fail
    guarantee = settings.guarantee
    if limit is None or guarantee is None:
        return
    study_cost = state_total_epsilon(settings)
    if study_cost is None or study_cost.if_masks_fail is None:
        return

    budget = select_table(member.client.settings, settings).budget
    delta = budget.delta if budget else guarantee.delta
    if settings.samples_rounds:
        unmasked_epsilon = compute_sampled_epsilon(settings, delta, masks_fail=True)
    else:
        # Convert ε from the study's δ to the budget's δ, through the μ of the equivalent Gaussian mechanism.
        mu = gaussian_mu(study_cost.if_masks_fail, study_cost.delta)
        unmasked_epsilon = gaussian_epsilon(mu, delta)
    if unmasked_epsilon > limit:
        raise ConsentRefused(
            f"if secure aggregation fails, {settings.name} has ε = {unmasked_epsilon:.4g} "
            f"({format_guarantee(guarantee.unit, guarantee.adjacency, delta)}), and {member.id} accepts at most "
            f"{limit:g} (`max_epsilon_if_masks_fail` in [[consortium]] of client.toml). Nothing was sent: decline the "
            f"study with the code `privacy`, or change that setting"
        )


def check_members(member: Member, settings: FederationSettings, members: Members) -> None:
    """Raise ConsentRefused unless the study uses this member list, and the list has the client's own signing key."""
    # Imported here, because both modules need the extra "secure".
    from fedbucket.client.consortium.private_keys import read_signing_key
    from fedbucket.protocol.consortium.signatures import verifying_key

    membership = member.membership(settings.name)
    non_members = sorted(set(settings.roster) - members.signing_keys.keys())
    problem = None
    if settings.study is None or members.sha256 != settings.study.members_sha256:
        problem = f"it names another member list than the one with the fingerprint {members.fingerprint}"
    elif (members.consortium, members.id) != (membership.name, membership.id):
        problem = f"its member list belongs to another consortium, not to the one that {member.id} joined"
    elif non_members:
        problem = f"its roster has sites that are not on the member list: {', '.join(non_members)}"
    elif members.signing_keys.get(member.id) != verifying_key(read_signing_key(member.state, membership.name)):
        problem = f"its member list has another signing key for {member.id} than the key on this site's card"
    if problem is not None:
        raise ConsentRefused(f"{member.id} refuses {settings.name}: {problem}. Nothing was sent; ask the coordinator")
