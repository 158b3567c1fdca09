"""The messages with which a client's torchrun processes (ranks) share the work of summing clipped gradients.

A *slot* is an example's position in the sum. Rank 0 (`rank_sums`) asks each other rank (`rank_worker`) to sum a *span*:
a range of consecutive slots. A message is a sequence of byte arrays, called *frames*. The first frame is a
`RankRequest` or `RankReply` in JSON.
"""

from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn

from fedbucket._version import __version__
from fedbucket.learners.ranks import Frames
from fedbucket.networks.pytorch.privacy.derived_buffers import list_derived_buffers
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import FileFormat


class RankRequest(Document):
    """A request of rank 0. It never names code: a rank finds the task in the client's own agreement or approval.

    Attributes:
        step: what to do, which also determines the message's further frames.
            "open" starts a round, and carries the federation's settings and the global model.
            "sum" carries the row index of each slot in the span. The first request of a sum also carries the current
                weights (`list_changing_tensors`).
            "close" frees the rows and the model, and carries nothing.
        table, source: with "open", the client's name for the table, and the table's location at rank 0.
        file: with "open", how rank 0 reads that table. It can differ from client.toml by what the study has fixed.
        all_slots: with "sum", the number of slots of the whole sum.
    """

    step: Literal["open", "sum", "close"]
    table: str = ""
    source: str = ""
    file: FileFormat | None = None
    all_slots: int = 0


class RankReply(Document):
    """A reply to rank 0. A reply to "sum" is followed by the span's sum, flat and in float64.

    Attributes:
        failure: why the request failed.
        setup: after "open", the result of the rank's `describe_setup`.
        non_finite: after "sum", how many examples failed or had a non-finite gradient.
        row_error: after "sum", the last error that an example raised.
    """

    failure: str | None = None
    setup: dict[str, str] | None = None
    non_finite: int = 0
    row_error: str | None = None


def pack(*parts: Document | bytes | Tensor) -> Frames:
    """Return a message with one frame for each part."""
    frames = []
    for part in parts:
        if isinstance(part, Tensor):
            flat = part.detach().cpu().reshape(-1).contiguous()
            frames.append(flat.view(torch.uint8).numpy())
        else:
            content = part if isinstance(part, bytes) else part.to_bytes()
            frames.append(np.frombuffer(content, np.uint8))
    return frames


def list_changing_tensors(model: nn.Module) -> list[Tensor]:
    """Return the tensors that a step of DP-SGD changes, in an order that all ranks share."""
    trained = [weight for weight in model.parameters() if weight.requires_grad and weight.numel() > 0]
    # A derived buffer is recomputed from the weights, as in spectral normalisation.
    derived_buffers = [model.get_buffer(name) for name in sorted(list_derived_buffers(model))]
    return [*trained, *derived_buffers]


def describe_setup(task: Task, model: nn.Module, micro_batch: int | None, rows_sha256: str) -> dict[str, str]:
    """Return the properties that must be equal at all ranks. Error messages use the keys as their names."""
    return {
        "version of fedbucket": __version__,
        "version of torch": str(torch.__version__),
        "task code": task.version,
        "order of weights": " ".join(name for name, weight in model.named_parameters() if weight.requires_grad),
        "micro_batch": str(micro_batch),
        "rows": rows_sha256,
    }
