"""Loads an exported adapter as its user would, and compares it with the trained model on synthetic inputs."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from fedbucket.networks.pytorch.peft.peft_models import Adapted
from fedbucket.protocol.visible import escape_invisible

_BATCH_SIZE = 2  # the batch size of a layer's synthetic input
_TOKENS = 12  # the length of a synthetic text
_TOLERANCE = 1e-4  # the allowed relative L2 error
_MIN_TOLERANCE_EPSILONS = 4  # the tolerance is at least this many machine epsilons, which matters for half precision
_DEFAULT_IMAGE_SIDE = 64  # in pixels, for a model whose config has no image size
_MAX_ERROR_CHARACTERS = 200


def find_difference(trained: Adapted, base: nn.Module, folder: Path) -> str | None:
    """Return how the adapter in `folder`, loaded onto `base`, differs from the trained model; None if it does not.

    A single input does not use every weight, so the frozen weights and each adapted layer are compared as well.
    """
    from peft import PeftModel

    try:
        peft_model = PeftModel.from_pretrained(base, str(folder), adapter_name=trained.name)
        loaded = Adapted(prefix="", model=peft_model, name=trained.name)  # no prefix: no larger model contains it
        trained.model.eval()
        loaded.model.eval()
        with torch.no_grad():
            return next(_list_differences(trained, loaded), None)
    except Exception as error:  # noqa: BLE001 - whatever fails here would fail for the user
        first_line = str(error).split("\n")[0][:_MAX_ERROR_CHARACTERS]
        return f"PEFT cannot load or run it ({type(error).__name__}: {escape_invisible(first_line)})"


def _list_differences(trained: Adapted, loaded: Adapted) -> Iterator[str]:
    """Yield the differences between the two models' outputs, weights and adapted layers, in that order."""
    machine_epsilon = max(torch.finfo(dtype).eps for dtype in _list_dtypes(trained.model))
    tolerance = max(_TOLERANCE, _MIN_TOLERANCE_EPSILONS * machine_epsilon)
    if _outputs_differ(trained, loaded, tolerance):
        yield "its outputs differ from the trained model's"

    state = loaded.base.state_dict()  # `base` is the model inside PEFT's wrapper, with the adapter's layers
    for name, tensor in trained.base.state_dict().items():
        # An `original_module` is a layer that PEFT has replaced with a trained copy, so it does not affect the outputs.
        is_compared = name in state and ".original_module." not in name
        if is_compared and not _is_close(tensor, state[name], tolerance):
            yield f"its weight {escape_invisible(name)} differs from the trained model's"
    for name, layer in trained.base.named_modules():
        inputs = _draw_layer_input(layer)
        if inputs is None:
            continue
        loaded_layer = loaded.base.get_submodule(name)
        if not _is_close(layer(inputs), loaded_layer(inputs), tolerance):
            yield f"the outputs of its layer {escape_invisible(name)} differ from the trained model's"


def _list_dtypes(model: nn.Module) -> set[torch.dtype]:
    return {weight.dtype for weight in model.parameters() if weight.is_floating_point()}


def _is_close(expected: Tensor, actual: Tensor, tolerance: float) -> bool:
    if expected.shape != actual.shape:
        return False
    actual = actual.to(expected)
    if torch.equal(expected, actual):
        return True
    distance = torch.dist(expected.float(), actual.float())
    allowed_distance = tolerance * expected.float().norm()
    return bool(distance <= allowed_distance)


def _outputs_differ(trained: Adapted, loaded: Adapted, tolerance: float) -> bool:
    """Return whether the models' outputs differ on a synthetic input; False if the trained model cannot run on it."""
    try:
        trained_output = trained.model(**_draw_model_inputs(trained.base))
    except Exception:  # noqa: BLE001 - a model that takes other inputs can raise any error
        return False
    expected = _tensors_by_name(trained_output)
    actual = _tensors_by_name(loaded.model(**_draw_model_inputs(loaded.base)))
    for name, tensor in expected.items():
        if name not in actual or not _is_close(tensor, actual[name], tolerance):
            return True
    return False


def _tensors_by_name(output: Any) -> dict[str, Tensor]:
    """Return the tensors in a Hugging Face model's output. Those in a tuple are named by their position."""
    parts = output if isinstance(output, Mapping) else dict(enumerate(output))
    return {str(name): part for name, part in parts.items() if isinstance(part, Tensor)}


def _draw_model_inputs(base: Any) -> dict[str, Tensor]:
    """Return a synthetic image or text. The seed is fixed, so that both models get the same input."""
    generator = torch.Generator().manual_seed(0)
    config = base.config
    if base.main_input_name == "pixel_values":
        side = getattr(config, "image_size", _DEFAULT_IMAGE_SIDE)
        pixels = torch.randn((1, config.num_channels, side, side), generator=generator)
        return {"pixel_values": pixels.to(base.device, base.dtype)}
    tokens = torch.randint(config.vocab_size, (1, _TOKENS), generator=generator).to(base.device)
    inputs = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}
    if getattr(config, "is_encoder_decoder", False):
        inputs["decoder_input_ids"] = tokens
    return inputs


def _draw_layer_input(layer: nn.Module) -> Tensor | None:
    """Return an input for an adapted linear layer or convolution; None for any other layer."""
    from peft.tuners.tuners_utils import BaseTunerLayer

    if not isinstance(layer, BaseTunerLayer):
        return None
    inner: Any = layer.get_base_layer()
    if isinstance(inner, nn.Conv1d | nn.Conv2d | nn.Conv3d):
        # The input must be at least as large as the dilated kernel.
        sides = [size * dilation for size, dilation in zip(inner.kernel_size, inner.dilation, strict=True)]
        shape = (_BATCH_SIZE, inner.in_channels, *sides)
    elif isinstance(inner, nn.Linear) or type(inner).__name__ == "Conv1D":  # GPT-2's linear layer
        in_features = getattr(inner, "in_features", len(inner.weight))  # a Conv1D's weight has one row per input
        shape = (_BATCH_SIZE, _TOKENS, in_features)
    else:
        return None
    if not inner.weight.is_floating_point():  # such as a quantised layer
        return None
    return torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(inner.weight)
