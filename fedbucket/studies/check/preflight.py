"""Try a task on a client's data, for `check` and `approve`. The result depends on private data, and is never sent."""

import sys
import time
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from fedbucket.deployment.runtime.sites import open_site
from fedbucket.extras import require_extra
from fedbucket.learners.kinds import task_needs_torch
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.protocol.errors import FedbucketError, SettingsError, StoreError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings
from fedbucket.protocol.task_files import main_module
from fedbucket.wording import capitalize_first, duration

Outcome = Literal["passed", "refused", "not run"]
_LOCAL_FAULTS = (ImportError, OSError, SettingsError, StoreError)  # a missing library, file, device or permission


@dataclass(frozen=True)
class Preflight:
    """The result of trying a task on a client's data.

    Attributes:
        messages: the notes of a task that passed, or the reason for another outcome.
        round_seconds, total_seconds: the estimated computing time of one round and of all; None if it is unknown.
        notices: the warnings to show before a study is approved. Each notice's text is also in `messages`.
    """

    outcome: Outcome
    messages: list[str]
    round_seconds: float | None = None
    total_seconds: float | None = None
    notices: tuple[Notice, ...] = ()

    def to_json(self) -> dict[str, Any]:
        """Return the field `preflight` of `check --json`."""
        return asdict(self) | {"notices": [notice.to_json() for notice in self.notices]}

    def describe(self) -> Iterator[str]:
        """Yield lines for a terminal."""
        if self.outcome == "passed":
            yield "preflight passed: the task can train on these data"
            if self.round_seconds is not None:
                yield (
                    f"computing time on one core here: a round takes about {duration(self.round_seconds)}, and all "
                    f"rounds {duration(self.total_seconds)}"
                )
            labels = {notice.sentence: notice.label for notice in self.notices}
            for message in self.messages:
                label = labels.get(capitalize_first(message), "note")  # `_to_notices` capitalised the sentences
                yield f"{label}: {message}"
        else:
            yield f"preflight {self.outcome}: {'; '.join(self.messages)}"
        for notice in self.notices:
            yield from notice.snippet_lines


def run_preflight(
    client: ClientSettings,
    folder: Path,
    settings: FederationSettings,
    task: Path | None,
    cache: Path,
    *,
    is_table_judged: bool = False,
) -> Preflight | None:
    """Try a task from its own initial weights. Nothing is charged or sent. Return None if no task is trained.

    Args:
        folder: the folder of the client.toml.
        task: the task's file or folder; None for a model that is fitted from sums.
        cache: a folder for data that are downloaded from a bucket.
        is_table_judged: whether the caller has already checked that the table fits. That check is then skipped.
    """
    if task is None:
        return None
    if settings.entry(client.id) is None:
        return Preflight("not run", [f"{settings.name} does not list {client.id} as a site"])
    main = main_module(task)
    if not main.is_file():
        return Preflight("not run", [f"{main}: no such file; expected the task that the agreement names"])
    try:
        if task_needs_torch(task):
            require_extra("client")
    except FedbucketError as error:
        return Preflight("not run", [str(error)])
    # This temporary agreement only tells the site which task to load. It is never stored.
    agreement = Agreement(federation=settings.name, task=str(task))
    try:
        with redirect_stdout(sys.stderr):  # what a task prints would corrupt --json
            trial_client = client.model_copy(update={"agreement": (agreement,)})
            access = SiteAccess(trial_client, folder, cache, clock=time.monotonic, is_table_judged=is_table_judged)
            return _check_and_time(open_site(settings, access, task))
    except (FedbucketError, OSError) as error:
        outcome: Outcome = "not run" if _is_local_fault(error) else "refused"
        return Preflight(outcome, [str(error)])


def _check_and_time(site: Site) -> Preflight:
    """Run the site's checks and estimate a round's time.

    If ε protects an example, refuse a task whose preprocessing lets one row affect others.
    """
    guarantee = site.settings.guarantee
    dependence = None
    if guarantee is not None and guarantee.unit == "example":
        dependence = site.find_row_dependence()
    if dependence is not None:  # `site.check` would refuse too, but its error has no notice for the review
        return Preflight("refused", [str(dependence)], notices=(dependence,))

    notes = [*site.check().notes, *site.check_units()]
    estimate = site.estimate_round()
    deadline = site.settings.round.deadline
    round_seconds = None
    total_seconds = None
    if estimate is not None:
        round_seconds = float(f"{estimate.seconds:.2g}")  # two significant digits
        total_seconds = round(round_seconds * site.settings.rounds, 3)  # removes floating-point error
        if estimate.seconds > deadline:
            notes.append(f"a round may take longer than round.deadline, {duration(deadline)}: agree on more time")
        notes += estimate.notes
    return Preflight("passed", notes, round_seconds, total_seconds, _to_notices(site, notes))


def _to_notices(site: Site, notes: list[str]) -> tuple[Notice, ...]:
    """Turn each note into a notice. If a model warning has the same text, reuse that warning to keep its `code`."""
    if not notes:
        return ()
    model_warnings = {notice.sentence: notice for notice in site.list_model_notices()}
    notices = []
    for note in notes:
        text = capitalize_first(note)
        remark = Notice("task-remark", "The trial run of the task found something to check.", text)
        notices.append(model_warnings.get(text, remark))
    return tuple(notices)


def _is_local_fault(error: BaseException | None) -> bool:
    """Return whether the cause lies with this machine, so that the task may still train where it is deployed."""
    while error is not None:
        if isinstance(error, _LOCAL_FAULTS):
            return True
        error = error.__cause__
    return False
