"""Connect the processes (*ranks*) of a client's job under torchrun, and restrict the code that they may run.

Rank 0 answers the rounds, and the other ranks compute sums of gradients for it. torch is imported on demand.

The ranks' traffic has no noise and no encryption. By default, PyTorch's gloo backend listens on the address that the
host name resolves to, and torchrun's TCP store listens on every interface, without authentication. So if all ranks are
on one machine, they bind to loopback instead, and exchange their addresses in a private file.
"""

import logging
import sys
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from fedbucket.client import consent
from fedbucket.client.consortium.approvals import Approval
from fedbucket.client.consortium.tasks import Installed, find_task, list_approvable_files
from fedbucket.client.privacy.noise import system_uniforms
from fedbucket.protocol import keys, system
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import ConsentRefused, SettingsError
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.settings.client import Torchrun
from fedbucket.protocol.stores import exists, open_store

if TYPE_CHECKING:
    from fedbucket.networks.pytorch.distributed.rank_group import RankGroup

log = logging.getLogger(__name__)

_LOOPBACK = "lo0" if sys.platform == "darwin" else "lo"
_SEVERAL_MACHINES = (
    "torchrun.trusted_network: the ranks are on several machines, and would exchange gradients without noise or "
    "encryption. Use one machine (--nnodes 1) or, if only your site can read and reach that network, set "
    "`trusted_network = true` under [torchrun] in client.toml"
)
_OPEN_STORE = (
    "torchrun's own store listens on all interfaces, without authentication. The ranks do not use it, but whoever "
    "reaches it can attack torchrun. To close it, set TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 and start torchrun with "
    "--rdzv-backend c10d --rdzv-conf store_type=file, instead of --standalone"
)


@dataclass(frozen=True)
class Launch:
    """This process's rank and the number of ranks (`size`). The `local_` fields count only its own machine."""

    rank: int
    size: int
    local_rank: int
    local_size: int


def find_launch(environment: Mapping[str, str]) -> Launch | None:
    """Read torchrun's environment variables; None for a single process. Raises SettingsError for invalid ones."""
    if "RANK" not in environment or environment.get("WORLD_SIZE", "1") == "1":
        return None
    system.refuse_on_windows("Training under torchrun")
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
    for name in names:
        if not environment.get(name, "").isdecimal():
            raise SettingsError(name, ["expected a whole number: start the ranks with torchrun, or unset WORLD_SIZE"])
    return Launch(*(int(environment[name]) for name in names))


def choose_rendezvous(launch: Launch, settings: Torchrun, environment: Mapping[str, str]) -> Path | None:
    """Return the file through which the ranks on one machine exchange their addresses.

    Return None for ranks on several machines of a trusted network, which use torchrun's own store.

    Raises:
        SettingsError: the ranks span several machines without `trusted_network`, or other users can access the file's
            folder.
    """
    spans_machines = launch.local_size != launch.size
    if spans_machines:
        if not settings.trusted_network:
            raise SettingsError("FEDBUCKET_CLIENT", [_SEVERAL_MACHINES])
        return None
    # The variable holds the path RUN/attempt_N/RANK/error.json. Only this user may have access to the folder RUN.
    attempt_folder = Path(environment.get("TORCHELASTIC_ERROR_FILE", "")).parent.parent
    run_folder = attempt_folder.parent
    is_path_too_short = run_folder == attempt_folder  # "." and "/" are their own parents
    if is_path_too_short or not _is_private(run_folder):
        problem = "expected torchrun's private log folder: start the ranks with torchrun, without --log-dir /dev/null"
        raise SettingsError("TORCHELASTIC_ERROR_FILE", [problem])
    return attempt_folder / "fedbucket-ranks"


def _is_private(folder: Path) -> bool:
    return folder.is_dir() and system.is_private(folder.resolve())


def join_ranks(launch: Launch, client: ClientSettings, environment: MutableMapping[str, str]) -> "RankGroup":
    """Connect to the other ranks; raises SettingsError or RankLost. This changes the process's `environment`."""
    settings = client.torchrun or Torchrun()
    rendezvous = choose_rendezvous(launch, settings, environment)
    from fedbucket.networks.pytorch.distributed.rank_group import RankGroup

    if rendezvous is not None:
        environment["GLOO_SOCKET_IFNAME"] = _LOOPBACK
    restarts = int(environment.get("TORCHELASTIC_RESTART_COUNT", "0"))
    group = RankGroup(launch.rank, launch.size, rendezvous, settings.timeout, restarts)
    if launch.rank == 0:
        torchrun_hosts_tcp_store = environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        if torchrun_hosts_tcp_store and not settings.trusted_network:
            log.warning(_OPEN_STORE)
        environment.update(WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")  # a task's own train() must not wait for other ranks
    return group


def serve_rank_zero(group: "RankGroup", launch: Launch, client: ClientSettings, folder: Path, data: Path) -> None:
    """Compute sums of gradients at rank 0's request, until rank 0 finishes; raises RankLost if rank 0 dies.

    Args:
        folder: the base of relative paths in the settings.
        data: the local folder for data downloaded from a bucket.
    """
    from fedbucket.networks.pytorch.distributed.rank_worker import RankWorker

    if client.device == "cuda":
        client = client.model_copy(update={"device": f"cuda:{launch.local_rank}"})
    is_on_rank_zero_machine = launch.rank == launch.local_rank  # ranks are numbered machine by machine
    cache = None if is_on_rank_zero_machine else data  # with None, the worker reads rank 0's download
    group.serve(RankWorker(client, folder, cache, partial(find_approved_task, folder), system_uniforms))


def find_approved_task(folder: Path, client: ClientSettings, settings: FederationSettings) -> str:
    """Return the task that the client has agreed to or approved for these settings; raises ConsentRefused.

    Rank 0 has already made all of a round's checks. The other ranks repeat this check, so that a forged request cannot
    make them run unapproved code.
    """
    if settings.study is None:  # outside a consortium, the agreement in client.toml names the task
        return consent.check(client, settings.name, settings).task
    if not _is_approved(client, settings, settings.study.task_sha256):
        raise ConsentRefused(
            f"{client.id} has no approval of {settings.name} with these settings, so its task was not run"
        )
    installed = Installed(tasks=list_approvable_files(folder), has_torch=True)  # torchrun is part of torch
    return find_task(installed, settings, folder)


def _is_approved(client: ClientSettings, settings: FederationSettings, task_sha256: str | None) -> bool:
    if client.approvals is None:
        return False
    approvals = open_store(client.approvals, client.identity)
    approval = find(approvals, str(keys.Approval(settings.name)), Approval)
    if approval is None or approval.client != client.id or approval.answer != "ready":
        return False
    if approval.settings_sha256 != settings.sha256 or approval.task_sha256 != task_sha256:
        return False
    return not exists(approvals, str(keys.Revocation(settings.name)))
