"""Open a study so that a site can evaluate or personalise its model. Nothing is sent, and no budget is charged."""

from pathlib import Path
from typing import Any

from fedbucket.client import consent
from fedbucket.client.consortium.approvals import find_approval
from fedbucket.client.consortium.approved_reading import with_study_reading
from fedbucket.client.consortium.tasks import Installed, find_task
from fedbucket.comparisons.evaluator import Evaluator
from fedbucket.comparisons.evaluators.choice import evaluator_of
from fedbucket.deployment.runtime.sites import find_installed_kind
from fedbucket.learners.built_in import task_file
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import Budget, ClientSettings, FederationSettings, read_client
from fedbucket.protocol.stores import Store
from fedbucket.reports.runs.client_buckets import open_federation
from fedbucket.reports.runs.lookup import require_newest_model
from fedbucket.studies.members.member_access import open_member


def open_study(path: Path, study: str) -> tuple[Store, ClientSettings]:
    """Return a consortium study's bucket, and the member's settings with an agreement for that study added.

    Use these settings only for local work: they may hold a placeholder budget that nobody has granted.

    Args:
        path: the member's client.toml.
    """
    from fedbucket.client.consortium.terms import study_settings  # needs the extra "secure"

    member = open_member(path)
    store = open_federation(member.client.settings, study, str(path))
    require_newest_model(store, study)
    settings = read_settings(store, study)
    approval = find_approval(member, study)
    has_custom_task = settings.study is not None and bool(settings.study.task_sha256)
    is_approved = approval is not None and approval.answer == "ready"
    if has_custom_task and not is_approved:
        raise ConsentRefused(f"{member.id} has not approved {study}, so its task is not run")

    # Only the task's location is needed here. `has_torch=True` skips the check for libraries in `find_task`.
    installed = Installed(tasks=dict(member.list_tasks()), has_torch=True)
    task = find_task(installed, settings)

    # The consent check needs a budget in the study's unit. Nothing is charged here, so the study's own ε will do.
    budget = None
    guarantee = settings.guarantee
    if guarantee is not None:
        budget = Budget(
            unit=guarantee.unit, adjacency=guarantee.adjacency, epsilon=guarantee.epsilon, delta=guarantee.delta
        )
    return store, with_study_reading(study_settings(member, settings, task, budget), settings)


def open_agreed_study(path: Path, name: str) -> tuple[Store, ClientSettings]:
    """Return the bucket and the client's settings for a study or a stand-alone federation.

    Raises:
        ConsentRefused: the client has not agreed to it.
    """
    if consortium_of(name):  # the name has the form CONSORTIUM.STUDY
        store, client = open_study(path, name)
    else:
        client = read_client(path)
        store = open_federation(client, name, str(path))
        client = with_study_reading(client, read_settings(store, name))
    consent.check(client, name, read_settings(store, name))
    return store, client


def open_evaluator(settings: FederationSettings, access: SiteAccess) -> Evaluator[Any]:
    """Return the evaluator for the task in the client's agreement; raises ConsentRefused if there is none."""
    agreement = consent.require_agreement(access.client, settings.name)
    kind = find_installed_kind(settings, task_file(access.folder, agreement.task))
    return evaluator_of(kind, kind.open_site(access))
