"""Save, restore and seed the random number generators of torch, NumPy and Python, from which a task's code may draw.

In this module, a *word* is a 32-bit integer of a generator's seed or state.
"""

# ruff: noqa: TID251 - this module sets the generators' states, and draws nothing from them

import hashlib
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np
import torch

GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
# Viewed as int64, the state of torch's CPU generator holds the Mersenne Twister's 624 words at these indices.
TWISTER_WORDS = slice(3, 627)

_BYTES_PER_WORD = 4
_NUMPY_SEED_WORDS = 8  # 256 bits
_FRESH_STATE = torch.Generator().get_state().numpy().view(np.int64)  # a valid state, as a template for seeding


@contextmanager
def keep_generators() -> Iterator[None]:
    """Restore the states of the global generators when the context ends."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    torch_state = torch.get_rng_state()
    gpu_states = torch.cuda.get_rng_state_all() if _uses_gpu() else []
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
        torch.cuda.set_rng_state_all(gpu_states)


@contextmanager
def keep_states(generators: Iterable[Any]) -> Iterator[None]:
    """Restore the states of these generators when the context ends."""
    with ExitStack() as stack:
        for generator in generators:
            with suppress(NotImplementedError):  # the system's generator has no state
                stack.callback(_save_state(generator))
        yield


def _save_state(generator: Any) -> Callable[[], object]:
    """Return a function that puts the generator back into its current state."""
    if isinstance(generator, np.random.Generator):
        return partial(setattr, generator.bit_generator, "state", generator.bit_generator.state)
    if isinstance(generator, np.random.RandomState):
        return partial(generator.set_state, generator.get_state(legacy=False))
    if isinstance(generator, random.Random):
        return partial(generator.setstate, generator.getstate())
    return partial(generator.set_state, generator.get_state())


def seed_generators(key: bytes, model_generators: Sequence[Any] = ()) -> None:
    """Seed every generator from a secret key, each with an independent state.

    Args:
        model_generators: the generators that a model holds itself. The global generators are always seeded.
    """
    _seed_torch(torch.default_generator, key + b"/torch")
    seed_numpy_and_python(key)
    gpu_generators = torch.cuda.default_generators if _uses_gpu() else ()
    seed_each((*model_generators, *gpu_generators), key)


def seed_each(generators: Iterable[Any], key: bytes) -> None:
    """Seed these generators from a key, each with an independent state."""
    for number, generator in enumerate(generators):
        _seed_generator(generator, key + b"/%d" % number)


def seed_numpy_and_python(key: bytes) -> None:
    """Seed the global generators of NumPy and Python from a secret key."""
    np.random.seed(_derive_words(key + b"/numpy", _NUMPY_SEED_WORDS))
    random.seed(key + b"/python")


def describe_numpy_and_python() -> object:
    """Return a value that changes whenever the global generator of NumPy or Python draws."""
    numpy_state: Any = np.random.get_state()
    _, words, *position = numpy_state  # `position`: the index of the next word, and any cached Gaussian draw
    return random.getstate(), words.tobytes(), tuple(position)


def describe_torch() -> object:
    """Return a value that changes whenever a global generator of torch draws, on the CPU or on a GPU."""
    gpu_states = torch.cuda.get_rng_state_all() if _uses_gpu() else []
    return [state.numpy().tobytes() for state in (torch.get_rng_state(), *gpu_states)]


def _seed_generator(generator: Any, key: bytes) -> None:
    if isinstance(generator, torch.Generator):
        _seed_torch(generator, key)
    elif isinstance(generator, np.random.Generator):
        algorithm = type(generator.bit_generator)  # such as PCG64
        seeded = algorithm(_derive_words(key, _NUMPY_SEED_WORDS))
        generator.bit_generator.state = seeded.state
    elif isinstance(generator, np.random.RandomState):
        name = generator.get_state(legacy=False)["bit_generator"]
        if name == "MT19937":
            generator.seed(_derive_words(key, _NUMPY_SEED_WORDS))
        else:  # `seed` supports no other algorithm
            seeded_state = np.random.RandomState(getattr(np.random, name)(_derive_words(key, _NUMPY_SEED_WORDS)))
            generator.set_state(seeded_state.get_state(legacy=False))
    else:
        generator.seed(key)


def _seed_torch(generator: torch.Generator, key: bytes) -> None:
    if generator.device.type != "cpu":
        seed = int.from_bytes(_derive_words(key, words=2).tobytes())  # 64 bits
        generator.manual_seed(seed)
        return
    state = _FRESH_STATE.copy()  # set the whole state, because manual_seed() uses only 32 bits
    state[TWISTER_WORDS] = _derive_words(key, TWISTER_WORDS.stop - TWISTER_WORDS.start)
    generator.set_state(torch.from_numpy(state.view(np.uint8)))


def _derive_words(key: bytes, words: int) -> Any:
    """Derive 32-bit words from a key."""
    return np.frombuffer(hashlib.shake_128(key).digest(_BYTES_PER_WORD * words), np.uint32)


def _uses_gpu() -> bool:
    """Return whether this process has used CUDA. If not, reading the GPUs' generators would initialise it."""
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]
