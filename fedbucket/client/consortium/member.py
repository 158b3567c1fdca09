"""The stores and functions that a consortium member needs in addition to those of every client."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from fedbucket.client.context import Client
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import HeartbeatSender
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.settings import Agreement, FederationSettings, Membership
from fedbucket.protocol.stores import PrunableStore, Store


@dataclass(frozen=True)
class Member:
    """A client that has joined one or more consortiums.

    Attributes:
        approvals: the store in which people record their decisions. The member's cloud functions can only read it.
        masking_keys: the store that keeps the keys of secure aggregation until their study ends.
        clock: returns the seconds since 1970, for the expiry of approvals.
        list_tasks: returns the path of each installed task module, by its SHA-256.
        has_torch: whether this installation can train PyTorch models.
        is_array_task: returns whether a path of `list_tasks` is a NumPy task, which needs no torch.
        has_encoders: whether the libraries of the extra "encoders" are installed.
        build_model: builds a study's model or loads its encoder, from its task and the parent bucket, or raises.
        check_header: raises unless a study's table exists and has the agreed columns.
        folder: the base of the relative paths in the client's settings.
        heartbeats: writes the heartbeats that show the parent that the member runs, and with which version.
        running_studies: the studies in which the member took part at its last check. Only their reads are prefetched.
    """

    client: Client
    approvals: Store
    masking_keys: PrunableStore
    clock: Callable[[], float]
    list_tasks: Callable[[], Mapping[str, str]]
    has_torch: bool
    is_array_task: Callable[[str], bool] = lambda _: False
    has_encoders: bool = True
    build_model: Callable[[FederationSettings, str, Store], None] = lambda *_: None
    heartbeats: HeartbeatSender = field(default_factory=HeartbeatSender)
    folder: Path = field(default_factory=Path)
    check_header: Callable[[FederationSettings], None] = lambda _: None
    running_studies: set[str] = field(default_factory=set, compare=False)

    @property
    def id(self) -> str:
        """The client's id."""
        return self.client.settings.id

    @property
    def state(self) -> Store:
        """The client's private state."""
        return self.client.state

    def membership(self, federation: str) -> Membership:
        """Return the membership for a study or a consortium's name; raises ConsentRefused if there is none."""
        consortium = keys.consortium_of(federation) or federation  # a study is named "CONSORTIUM.STUDY"
        membership = self.client.settings.membership_of(consortium)
        if membership is None:
            raise ConsentRefused(f"{self.id} has not joined the consortium {consortium!r}; nothing was sent")
        return membership

    def open_parent(self, federation: str) -> Store:
        """Return the parent bucket of a study or a consortium."""
        membership = self.membership(federation)
        # `Client.open_parent` takes an agreement, but does not use its task.
        agreement = Agreement(federation=membership.name, task="", parent=membership.parent)
        return self.client.open_parent(agreement)
