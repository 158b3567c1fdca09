"""Check the device on which PyTorch trains."""

import re

from fedbucket.protocol.errors import SettingsError

_VERIFIED_DEVICE = "cpu"


def find_unverified_device(device: str) -> str | None:
    """Return the type of `device`, such as "cuda", if per-example DP has not been verified on it; otherwise None.

    The guarantee assumes that the rounding of a row's gradient depends only on the row, its position in the batch and
    the tensors' shapes (docs/specification/privacy-proofs.md).
    """
    device_type, _, _ = device.partition(":")
    if device_type == _VERIFIED_DEVICE:
        return None
    return device_type


def check_device(device: str, source: str) -> None:
    """Raise SettingsError unless torch can compute on `device` here; only a device other than "cpu" imports torch.

    Args:
        source: the name of the settings file, for error messages.
    """
    if not re.fullmatch(r"cpu|mps|cuda(:[0-9]+)?", device):
        raise SettingsError(source, [f'device: expected "cpu", "cuda", "cuda:1", … or "mps", got "{device}"'])
    if device == "cpu":
        return
    problem = _explain_unavailable(device)
    if problem:
        raise SettingsError(source, [f'device: "{device}": {problem}, or use "cpu"'])


def _explain_unavailable(device: str) -> str | None:
    """Return why torch cannot use this GPU, and what to do; None if it can."""
    import torch

    if device == "mps":
        if torch.backends.mps.is_available():
            return None
        return f"torch {torch.__version__} finds no Apple GPU here; install a build for macOS"
    count = torch.cuda.device_count()
    _, _, index = device.partition(":")
    if int(index or 0) < count:  # plain "cuda" needs at least one device
        return None
    return (
        f"torch {torch.__version__} finds {count} CUDA devices here; check the driver (nvidia-smi), install a CUDA "
        "build of torch (https://pytorch.org/get-started)"
    )
