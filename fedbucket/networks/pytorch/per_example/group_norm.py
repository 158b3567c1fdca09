"""Group normalisation as a layer norm of each group, whose backward pass `vmap` can batch in one kernel."""

import torch
from torch import Tensor
from torch.nn import functional


def group_norm(
    input: Tensor,  # noqa: A002 - torch's name
    num_groups: int,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    eps: float = 1e-5,
    cudnn_enabled: bool = True,
) -> Tensor:
    """Compute `torch.group_norm` or its namesake in `functional`, for an input of shape (images, channels, …)."""
    if input.numel() <= num_groups:  # torch refuses a single value per group, which normalisation would erase
        return functional.group_norm(input, num_groups, weight, bias, eps)
    groups = torch.unflatten(input, 1, (num_groups, -1)).flatten(2)
    normalised = functional.layer_norm(groups, groups.shape[2:], eps=eps).reshape(input.shape)
    output = normalised.movedim(1, -1)
    has_channels_last = input.stride(1) == 1
    if has_channels_last:  # keep that layout, for the speed of the following layers
        output = output.contiguous()
    if weight is not None:
        output = output * weight
    if bias is not None:
        output = output + bias
    return output.movedim(-1, 1).to(input.dtype)
