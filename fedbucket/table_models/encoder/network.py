"""Run the frozen, pretrained encoder with torch, to embed one image or text at a time.

Rows are never batched. In a batch, padding and the order of summation would let one row change another's embedding.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray
from safetensors.torch import load as load_safetensors
from tokenizers import Tokenizer

from fedbucket.protocol.errors import TaskError, UnreadableInput
from fedbucket.protocol.settings.tables.encoder import CONFIG, PREPROCESSOR, TOKENIZER, WEIGHTS, Encoder
from fedbucket.table_models.encoder.images import decode_image, to_square
from fedbucket.table_models.encoder.limits import limit_text_length

_MAX_PIXEL_VALUE = 255
# Settings with these words in their names can make transformers fetch kernels or read further files.
_IGNORED_SETTINGS = ("implementation", "quantization", "transformers_", "kernel_config", "custom_", "dtype", "fusion")


class Network:
    """An encoder that is built only from the bytes in `files`, whose digests the caller has checked.

    The constructor tests the encoder on a made-up input. `encoder.size` is the most tokens of a text, or the side of
    an image in pixels. `encoder.width` is the length of an embedding.

    Raises:
        TaskError: the files are not a working encoder of the agreed width. This error does not depend on the data.
    """

    def __init__(self, encoder: Encoder, files: Mapping[str, bytes], device: str = "cpu") -> None:
        self._encoder = encoder
        self._device = device
        try:
            self._model = _build_model(files).to(device)
            if encoder.reads == "text":
                self._tokenizer = _build_tokenizer(files[TOKENIZER], encoder.size)
                self._max_characters = limit_text_length(json.loads(files[TOKENIZER]), encoder.size)
                ids = self._tokenizer.encode("a short text").ids or [0]  # the test input needs at least one token
                probe = self._as_input(ids * encoder.size)  # repeat and then cut, to test the longest allowed text
            else:
                self._preprocessor = json.loads(files[PREPROCESSOR])
                grey_image = np.full((encoder.size, encoder.size, 3), 128, np.uint8)
                probe = self._standardize(grey_image)
            embedding = self._forward(probe)
        except Exception as error:
            raise TaskError(f"{encoder.name}: could not run this encoder: {error}") from error
        if embedding.shape != (encoder.width,) or not np.isfinite(embedding).all():
            raise TaskError(f"{encoder.name}: expected {encoder.width} finite numbers (width), got {embedding[:3]}…")

    def embed(self, content: bytes) -> NDArray[np.float32]:
        """Return the embedding of an image file or of a text in UTF-8, shape (width,); raises UnreadableInput."""
        try:
            if self._encoder.reads == "text":
                inputs = self._tokenize(content.decode())
            else:
                pixels = to_square(decode_image(content), self._encoder.size)
                inputs = self._standardize(pixels)
            embedding = self._forward(inputs)
        except BaseException as error:  # a panic in the tokenizer's Rust code is not an Exception
            if isinstance(error, UnreadableInput | KeyboardInterrupt | SystemExit):
                raise
            # The parent could choose an encoder that fails on one person's row. A failed round would reveal that
            # person, so the row is only left out.
            raise UnreadableInput("makes the encoder fail") from error
        if embedding.shape != (self._encoder.width,) or not np.isfinite(embedding).all():
            raise UnreadableInput("has no finite embedding")
        return embedding

    def _tokenize(self, text: str) -> dict[str, torch.Tensor]:
        if self._encoder.prefix:
            text = self._encoder.prefix + text
        tokens = self._tokenizer.encode(text[: self._max_characters])
        return self._as_input(tokens.ids)

    def _as_input(self, ids: list[int]) -> dict[str, torch.Tensor]:
        """Return a batch of one text, cut after `encoder.size` tokens."""
        return {"input_ids": torch.tensor([ids[: self._encoder.size]], device=self._device)}

    def _standardize(self, pixels: NDArray[np.uint8]) -> dict[str, torch.Tensor]:
        """Rescale and normalise 8-bit pixels, shape (side, side, 3), as the encoder's preprocessor settings say."""
        settings = self._preprocessor
        values = pixels.astype(np.float64)
        if settings.get("do_rescale", True):
            values = values * settings.get("rescale_factor", 1 / _MAX_PIXEL_VALUE)
        if settings.get("do_normalize", True):
            values = (values - settings.get("image_mean", 0.5)) / settings.get("image_std", 0.5)
        channels_first = values.transpose(2, 0, 1)
        batch = np.ascontiguousarray(channels_first[np.newaxis])  # shape (1, 3, side, side)
        return {"pixel_values": torch.tensor(batch, dtype=torch.float32, device=self._device)}

    @torch.inference_mode()
    def _forward(self, inputs: Mapping[str, torch.Tensor]) -> NDArray[np.float32]:
        outputs = self._model(**inputs, return_dict=True).last_hidden_state[0]
        if outputs.ndim == 3:  # a convolutional network: (channels, height, width) becomes (positions, channels)
            outputs = outputs.flatten(1).T
        if self._encoder.pooling == "first":
            pooled = outputs[0]
        else:
            pooled = outputs.mean(dim=0)
        return np.array(pooled.cpu().numpy(), np.float32)


def _build_model(files: Mapping[str, bytes]) -> Any:
    """Build the model in float32 and evaluation mode from its files' bytes; raise ValueError if it lacks a weight."""
    settings = {}
    for name, value in json.loads(files[CONFIG]).items():
        has_ignored_word = any(word in name for word in _IGNORED_SETTINGS)
        if not name.startswith("_") and not has_ignored_word:
            settings[name] = value
    config = transformers.AutoConfig.for_model(**settings)
    architecture: Any = transformers.MODEL_MAPPING[type(config)]
    with _quiet():
        model, loading_info = architecture.from_pretrained(
            None,  # no name or path to load from: the configuration and weights follow
            config=config,
            state_dict=load_safetensors(files[WEIGHTS]),
            dtype=torch.float32,
            attn_implementation="eager",
            output_loading_info=True,
        )
    # Missing weights would be random, and differ between the sites. The pooler's output is not used.
    missing = sorted(name for name in loading_info["missing_keys"] if not name.startswith("pooler."))
    if missing:
        raise ValueError(f"{WEIGHTS} lacks {missing[0]}")
    return model.eval()


def _build_tokenizer(data: bytes, tokens: int) -> Tokenizer:
    """Build a deterministic tokenizer, without BPE dropout or padding, that cuts each text after `tokens` tokens."""
    settings = json.loads(data)
    if "dropout" in settings["model"]:
        settings["model"]["dropout"] = None
    tokenizer = Tokenizer.from_str(json.dumps(settings))
    tokenizer.no_padding()
    tokenizer.enable_truncation(tokens)
    return tokenizer


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide the progress bar of transformers, and its warning that a checkpoint's classifier weights are unused."""
    logging: Any = transformers.utils.logging
    verbosity = logging.get_verbosity()
    has_bar = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if has_bar:
            logging.enable_progress_bar()
