"""The hierarchy of all errors that fedbucket raises deliberately.

    FedbucketError
    ├── SettingsError           federation.toml or client.toml is invalid; lists every problem
    │   └── RequestError        a study cannot be proposed as it was asked for; names the request's field
    │       └── OpenQuestions   a draft needs the user's answers
    ├── InvalidDocument         a JSON object in a bucket does not match the format of its key
    │   └── UpgradeNeeded       a study needs a later version of fedbucket
    ├── InvalidEvent            a cloud notification that does not identify the created object
    ├── InvalidTensorFile       not a valid safetensors file
    ├── UpdateRejected          an update that cannot be averaged; carries a code from `RejectionCode`
    ├── ConsentRefused          a federation that is outside what the client agreed to
    │   ├── RetiredStudy        a stored study that only an earlier release can continue or recompute
    │   └── TableChanged        a study's table is no longer the one that was approved
    ├── ExpiryUnconfirmed       an approval has expired, so far only by the member's own clock
    ├── TaskError               the organisation's own model or data code failed
    │   ├── MadeUpRows          a real study was given the made-up rows of a rehearsal
    │   ├── LimitExceeded       a table is beyond a size limit
    │   │   └── ScratchError    the folder for a large table's blocks is full or unusable
    │   ├── UnclearSheet        several sheets of a workbook may hold the table, or only a hidden one does
    │   ├── BlockLost           a block of a large table is missing or damaged; the next attempt rebuilds it
    │   ├── ClusterError        the site's Dask cluster is unreachable or misconfigured
    │   ├── TooFewRows          a client has too few training rows to split off a validation set
    │   ├── UnreadableInput     an image or text that cannot be embedded
    │   └── UnsupportedModel    a model for which the agreed privacy cannot be guaranteed
    │       └── UnfittableLayer the study cannot fit the model's Standardize
    ├── OutputRefused           an output would replace another kind of file
    ├── UnusableInput           an estimator cannot use its data or its parameters; also a ValueError
    │   └── FeatureCountError   the input of Standardize has the wrong number of features
    ├── TrainingPaused          training saved a checkpoint before its time ran out; the next invocation resumes it
    ├── OutOfTime               a search has reached its time limit, and keeps its best candidate
    ├── RoundClosed             a round closed while a client trained for it; nothing is charged or stored
    ├── RankLost                a process under torchrun has ended or does not reply; the round can resume
    ├── RunStopped              a local run needs a person to act; running it again resumes it
    ├── CohortUnreadable        an object that is needed to aggregate a closed round is missing or changed
    ├── SumNormExceeded         the norm of a masked sum exceeds what honest clients can produce
    ├── PrivacyError
    │   ├── BudgetExceeded      another release would exceed the client's privacy budget
    │   ├── SecondCohort        a parent asks to unmask a second, different set of updates in one round
    │   └── LedgerError         the privacy ledger is missing, broken or inconsistent
    ├── LoginFailed             carries a login's fault through an SDK; the store turns it into a StoreError
    └── StoreError
        ├── Refused             the store permanently refuses the request
        │   └── AccessDenied    the caller lacks the permission
        │       └── Retained    a retention policy or a hold protects the object
        │           └── Held    a hold protects this one object
        ├── AlreadyExists       the key is taken; nothing was written
        ├── DifferentContent    the key holds other bytes than expected
        ├── NotFound
        │   └── StudyDeleted    `prune --delete` has removed the study's models
        ├── VersionMismatch     the object is no longer the version that was requested
        ├── ObjectTooLarge      larger than the reader's limit; nothing was read
        └── StoreUnavailable    the store did not answer; the same call may succeed later

Each message states what was expected, what was found, and what to do.
"""

import typing
from collections.abc import Sequence

from fedbucket.protocol.faults import Fault


class FedbucketError(Exception):
    """The base class of all fedbucket errors.

    Example:
        try:
            run = fedbucket.open("runs/demo")
        except fedbucket.FedbucketError as error:
            print(error)
    """

    def __reduce__(self) -> tuple[object, ...]:
        """Support copying and process pools, also for subclasses whose constructor does not take the message."""
        return _restore_error, (type(self), self.args), vars(self)


def _restore_error(error_type: type[FedbucketError], args: tuple[object, ...]) -> FedbucketError:
    return error_type.__new__(error_type, *args)  # sets `args` without calling the subclass's constructor


class SettingsError(FedbucketError):
    """Invalid settings.

    Attributes:
        problems: one line per problem: the field, what was expected and what was found.

    Example:
        fedbucket.run("study", changes={"rounds": 0})  # raises it
    """

    def __init__(self, source: str, problems: Sequence[str]) -> None:
        self.problems = list(problems)
        lines = "\n".join(f"  {problem}" for problem in self.problems)
        noun = "mistakes" if len(self.problems) > 1 else "mistake"
        super().__init__(f"{source}: {len(self.problems)} {noun}\n{lines}")


class InvalidDocument(FedbucketError):
    """A JSON object in a bucket does not match the format of its key."""


class UpgradeNeeded(InvalidDocument):
    """A study needs a later version of fedbucket. The attributes let a client decline it without parsing its settings.

    Attributes:
        settings_sha256: the digest of the study's published settings.
        roster: the study's clients; None if they are unknown.
    """

    def __init__(self, message: str, settings_sha256: str = "", roster: Sequence[str] | None = None) -> None:
        super().__init__(message)
        self.settings_sha256 = settings_sha256
        self.roster = roster

    def concerns(self, client: str) -> bool:
        """Return whether a client is on the study's roster, or may be."""
        return self.roster is None or client in self.roster


class InvalidEvent(FedbucketError):
    """A cloud notification that does not identify the created object."""


class InvalidTensorFile(FedbucketError):
    """Not a valid safetensors file.

    Example:
        fedbucket.load("notes.txt")  # raises it
    """


class UpdateRejected(FedbucketError):
    """An update that cannot be averaged.

    Attributes:
        code: a `RejectionCode`, which the receipt carries.
        detail: what was expected and what was found.
    """

    def __init__(self, code: str, detail: str) -> None:
        self.code = code
        self.detail = detail
        super().__init__(f"{code}: {detail}")


class ConsentRefused(FedbucketError):
    """A federation that is outside what the client agreed to."""


class RetiredStudy(ConsentRefused):
    """A stored study that only an earlier release can continue or recompute. It still opens."""


class TableChanged(ConsentRefused):
    """A study's table is no longer the one that was approved. Restoring it lets the study continue."""


class ExpiryUnconfirmed(FedbucketError):
    """An approval has expired by the member's own clock, which may be wrong. Nothing is sent, and nothing deleted."""


class TaskError(FedbucketError):
    """The organisation's own model or data code failed.

    Example:
        round.train(model, [], loss)  # raises it: there are no examples
    """


class RequestError(SettingsError, TaskError):
    """A study cannot be proposed as it was asked for. It is a TaskError too, because the cause may lie in the data.

    The CLI shows the field names as flags, and the console shows them as form labels.

    Attributes:
        field: the field to change, in the study request or in its `Scope`.
        problem: what was expected and what was found, without the name of a flag.
        related: the fields that the remedy refers to.
    """

    def __init__(self, field: str, problem: str, related: Sequence[str] = ()) -> None:
        self.field = field
        self.problem = problem
        self.related = tuple(related)
        self.problems = [f"{field}: {problem}"]
        FedbucketError.__init__(self, self.problems[0])  # bypasses the multi-line message of SettingsError


class OpenQuestions(RequestError):
    """A study cannot be drafted until options answer the `questions`, which `tables.schema.questions` defines."""

    def __init__(self, field: str, problem: str, questions: Sequence[typing.Any], message: str) -> None:
        super().__init__(field, problem)
        self.questions = tuple(questions)
        self.args = (message,)


class OutputRefused(FedbucketError):
    """An output would replace a file that is not an earlier output of the same kind."""


class UnusableInput(FedbucketError, ValueError):
    """An estimator cannot use its data or its parameters. scikit-learn expects a ValueError."""


class FeatureCountError(UnusableInput):
    """The input of `Standardize` has the wrong number of features."""


class MadeUpRows(TaskError):
    """A real study was given the made-up rows of a rehearsal."""


class LimitExceeded(TaskError):
    """A table exceeds a size limit. Format detection does not retry after this error, because no format would help."""


class UnclearSheet(TaskError):
    """The names and headers of a workbook's sheets do not settle which of them hold the table."""


class ScratchError(LimitExceeded):
    """The folder for a large table's blocks is full or unusable."""


class BlockLost(TaskError):
    """A block of a large table is missing or damaged. The next attempt rebuilds it."""


class ClusterError(TaskError):
    """The site's Dask cluster is unreachable or misconfigured."""


class UnreadableInput(TaskError):
    """One row's image or text cannot be embedded.

    The message is a fragment such as "is not a file". The caller prefixes it with the input's name.
    """


class TooFewRows(TaskError):
    """A client has too few training rows to split off a validation set."""


class UnsupportedModel(TaskError):
    """A model for which the agreed privacy cannot be guaranteed."""


class TrainingPaused(FedbucketError):
    """Training saved a checkpoint before its time ran out. The next invocation resumes it."""


class OutOfTime(FedbucketError):
    """A search has reached its time limit, and keeps its best candidate."""


class RoundClosed(FedbucketError):
    """A round closed while a client trained for it. Nothing is charged or stored.

    Example:
        with contextlib.suppress(fedbucket.RoundClosed):  # continue with the next round
            round.submit(model.state_dict())
    """


class RankLost(FedbucketError):
    """A process under torchrun has ended or does not reply. Nothing is charged, and the round can resume."""


class RunStopped(FedbucketError):
    """A study has failed, has not ended yet, or needs a person to act. A local run resumes if it is run again.

    Example:
        client.final_model()  # raises it before the study has ended
    """


class CohortUnreadable(FedbucketError):
    """An object that is needed to aggregate a closed round is missing or changed. The round stalls without it."""


class SumNormExceeded(FedbucketError):
    """The norm of a masked sum exceeds what honest clients can produce. Its round is void."""


class PrivacyError(FedbucketError):
    """The request cannot be met within the privacy guarantee."""


class BudgetExceeded(PrivacyError):
    """Another release would exceed the client's privacy budget."""


class SecondCohort(PrivacyError):
    """A parent asks to unmask a second, different set of updates in one round, which could reveal a single update."""


class LedgerError(PrivacyError):
    """The privacy ledger is missing, broken or inconsistent."""


class LoginFailed(FedbucketError):
    """Carries a login's fault through an SDK to the store, which translates it.

    Attributes:
        is_from_service: whether a token service has itself answered with a transient error, and not a proxy.
    """

    def __init__(self, fault: Fault, *, is_from_service: bool = False) -> None:
        super().__init__(fault.code)
        self.fault = fault
        self.is_from_service = is_from_service


class StoreError(FedbucketError):
    """A store request failed."""


class Refused(StoreError):
    """The store permanently refuses the request, such as for an archived or customer-encrypted object."""


class AccessDenied(Refused):
    """The caller lacks the permission."""


class Retained(AccessDenied):
    """A retention policy or a hold protects the object, whatever the caller's permissions."""


class Held(Retained):
    """A hold protects the object. Unlike a retention policy, it says nothing about other objects."""


class AlreadyExists(StoreError):
    """The key is taken; nothing was written."""


class DifferentContent(StoreError):
    """The key holds other bytes than expected."""


class NotFound(StoreError):
    """No object at that key.

    Example:
        run.weights(101)  # raises it if the run has 100 rounds
    """


class StudyDeleted(NotFound):
    """A study's models and updates were deleted on purpose."""


class VersionMismatch(StoreError):
    """The object is no longer the version that was requested."""


class ObjectTooLarge(StoreError):
    """The object is larger than the reader's limit; nothing was read."""


class StoreUnavailable(StoreError):
    """The store did not answer; the same call may succeed later."""


class UnfittableLayer(UnsupportedModel):
    """The study's method cannot fit the model's `Standardize` layer."""
