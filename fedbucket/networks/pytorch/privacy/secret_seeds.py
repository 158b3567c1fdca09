"""Seed every generator that a task may draw from, so that its dropout and augmentation are secret."""

import hashlib

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows
from fedbucket.networks.pytorch.privacy.row_digest import list_sources
from fedbucket.networks.pytorch.user_task.generators import (
    TWISTER_WORDS,
    seed_numpy_and_python,
)
from fedbucket.networks.pytorch.user_task.held_generators import find_generators, reseed_secretly
from fedbucket.networks.pytorch.user_task.task import seed_torch


def seed_secretly(uniforms: NoiseSource) -> None:
    """Seed the random generators of torch, NumPy and Python so that nobody can guess their states.

    torch's CPU generator uses only 32 bits of a seed, few enough for an attacker to try every seed. This function
    therefore sets the whole state of that Mersenne Twister, which has 624 words.
    """
    # A uniform float64 has 53 random bits, and a GPU's generator uses all of them.
    gpu_seed = int(uniforms(1)[0] * 2.0**53)
    seed_torch(gpu_seed)
    state = torch.get_rng_state().view(torch.int64)
    words = uniforms(len(state[TWISTER_WORDS])) * 2.0**32  # each word has 32 bits
    state[TWISTER_WORDS] = torch.from_numpy(words.astype(np.int64))
    torch.set_rng_state(state.view(torch.uint8))
    seed_numpy_and_python(hashlib.sha256(state.numpy().data).digest())  # a task may have seeded them publicly


def reseed_held_generators(module: Module, loss: Loss, inputs: Tensor | LazyRows, uniforms: NoiseSource) -> None:
    """Make the draws of the model's, the loss's and the rows' own generators secret, like those of the global ones."""
    reseed_secretly(find_generators(module, loss, list_sources(inputs)), uniforms)
