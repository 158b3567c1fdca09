"""A site's own PyTorch training loop, on synthetic data. To adapt it, replace `build_model` and `read_rows`.

python train.py initial.npz                                write the initial weights
python train.py client.toml                                take part in the study
torchrun --nproc-per-node 2 train.py client.toml           take part with two processes; rank 0 submits the updates
"""

import sys
import tomllib
import zlib
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import torch

# PyTorch imports this module on demand. Once a process group exists, that import keeps the group alive for good, and
# its threads may abort the process at exit.
import torch.distributed.nn
from torch import distributed, nn

import fedbucket

Rows = tuple[torch.Tensor, torch.Tensor]


def build_model() -> nn.Module:
    return nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 2))


def read_rows(site: str) -> Rows:
    """Return 2-D points, labelled 1 if they lie outside a circle. Each site's points have a different centre."""
    generator = torch.Generator().manual_seed(zlib.crc32(site.encode()))
    offsets = torch.randn(400, 2, generator=generator)
    centre = 0.5 * torch.randn(2, generator=generator)
    inputs = offsets + centre
    return inputs, (inputs.norm(dim=1) > 1.2).long()


def train(model: nn.Module, rows: Rows) -> None:
    inputs, labels = rows
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    for _ in range(50):
        optimizer.zero_grad()
        nn.CrossEntropyLoss()(model(inputs), labels).backward()
        optimizer.step()


def broadcast(model: nn.Module, has_round: bool = False) -> bool:
    """Give all ranks the weights of rank 0, and return whether rank 0 has a round to train.

    Every rank must call this function. Rank 0 passes `has_round`, and the other ranks wait to receive it.
    """
    flag = torch.tensor(int(has_round))
    if distributed.is_initialized():
        for tensor in (flag, *model.state_dict().values()):
            distributed.broadcast(tensor, src=0)
    return bool(flag)


def take_part(settings: Path, rank: int, ranks: int) -> None:
    """Train in every round. Only rank 0 connects to the study, and it broadcasts each model to the other ranks."""
    site = tomllib.loads(settings.read_text(encoding="utf-8"))["id"]
    inputs, labels = read_rows(site)
    shard = inputs[rank::ranks], labels[rank::ranks]
    model = build_model()
    # The wrapper shares its weights with `model`, and averages the gradients of all ranks.
    parallel = nn.parallel.DistributedDataParallel(model) if ranks > 1 else model
    if rank > 0:
        while broadcast(model):  # receive each round's model from rank 0
            train(parallel, shard)
        return
    with fedbucket.connect(settings) as client:
        for round_ in client.rounds():
            model.load_state_dict(round_.state_dict())
            broadcast(model, has_round=True)
            train(parallel, shard)
            with suppress(fedbucket.RoundClosed):  # after a missed deadline, continue with the next round
                round_.submit(model.state_dict())
        broadcast(model, has_round=False)  # ends the loop of the other ranks
        model.load_state_dict(client.final_model().state_dict())
    inputs, labels = read_rows("test")
    accuracy = (model(inputs).argmax(1) == labels).float().mean()
    print(f"accuracy on other points: {accuracy:.2f}")


def main(path: Path) -> None:
    if path.suffix == ".npz":
        torch.manual_seed(0)
        initial_weights = build_model().state_dict()
        arrays: dict[str, Any] = {name: tensor.numpy() for name, tensor in initial_weights.items()}
        np.savez(path, **arrays)
    elif distributed.is_torchelastic_launched():
        # The timeout is long because a broadcast waits for the next round, and therefore for the other sites.
        distributed.init_process_group("gloo", timeout=timedelta(days=14))
        take_part(path, distributed.get_rank(), distributed.get_world_size())
        distributed.destroy_process_group()
    else:
        take_part(path, rank=0, ranks=1)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
