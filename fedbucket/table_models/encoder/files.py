"""Find and check a pretrained encoder's files, in a folder or on the Hugging Face Hub. This needs no torch.

The coordinator calls `pin_encoder` to record the files' digests in a study's settings. A site calls `read_pinned` to
read exactly those files.
"""

import json
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Literal

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import validate
from fedbucket.protocol.settings.tables.encoder import (
    CONFIG,
    ENCODER_FILES,
    PREPROCESSOR,
    TOKENIZER,
    Encoder,
    is_hub_name,
)
from fedbucket.table_models.encoder.limits import check_sizes, limit_text_length
from fedbucket.table_models.encoder.own_copy import Folder, select_folder
from fedbucket.tables.formats.raw import require_library

# The supported architectures. In evaluation mode they draw no random numbers and keep no state. Other architectures may
# keep state: a dynamic rotary embedding remembers the longest text so far, so one row would affect later rows.
ARCHITECTURES = {
    "image": ("dinov2", "dinov2_with_registers", "vit", "deit", "resnet", "regnet", "convnext", "convnextv2"),
    "text": ("bert", "distilbert", "roberta", "xlm-roberta", "camembert", "mpnet", "albert", "electra"),
}
# The files in which a text encoder states its pooling, length and prompts. Only `pin_encoder` reads them, and it copies
# the values into the study's settings.
_POOLING = "1_Pooling/config.json"
_SENTENCE_CONFIG = "sentence_bert_config.json"
_PROMPTS = "config_sentence_transformers.json"
_TOKENIZER_SETTINGS = "tokenizer_config.json"
_TEXT_CONFIGS = (_POOLING, _SENTENCE_CONFIG, _PROMPTS, _TOKENIZER_SETTINGS)
_DEFAULT_POSITIONS = 512  # the number of position embeddings, if the configuration states none
_RESERVED_POSITIONS = 2  # position embeddings that architectures such as RoBERTa cannot use for tokens
_WITHOUT_RESERVED_POSITIONS = ("bert", "distilbert", "albert", "electra")
_DEFAULT_TOKENS = 256
_MAX_TOKENS = 2048
_DEFAULT_PIXELS = 224
_DINOV2_PATCH = 14  # pixels
# Image sides, in pixels, for small images. DINOv2 accepts any multiple of its patch size, and a smaller side is faster.
_SMALL_SIDES = (84, 112, 168)


def pin_encoder(name: str, reads: Literal["image", "text"], column: str, image_side: int | None = None) -> Encoder:
    """Return the settings that pin the encoder in a folder, or with this name on the Hub.

    Args:
        reads: the kind of input that the encoder reads.
        column: the table's column for that input.
        image_side: the typical longer side of the images, in pixels.

    Raises:
        TaskError: the encoder cannot be found, or is not supported.
    """
    if Path(name).is_dir():
        folder = Path(name).resolve()
        name = folder.as_posix()
        revision = None
    elif is_hub_name(name):
        # Check the configuration before the weights are downloaded.
        folder = _download(name, revision=None, files=(CONFIG,))
        config_files = _read_files(folder, (CONFIG,), name)
        _read_config(name, reads, config_files)  # raises for an unsupported encoder
        folder = _download(name, revision=None, files=(*ENCODER_FILES[reads], *_TEXT_CONFIGS))
        revision = folder.name  # a snapshot's folder is named after its commit
    else:
        raise TaskError(f"--encoder {name}: expected a folder, or a name on the Hugging Face Hub")

    files = _read_files(folder, ENCODER_FILES[reads], name)
    config = _read_config(name, reads, files)
    prefix = None
    if reads == "text":
        text_configs = {file: _read_optional(name, folder / file) for file in _TEXT_CONFIGS}
        size = _choose_token_limit(config, text_configs)
        prefix = _choose_prefix(text_configs[_PROMPTS])
        pooling_config = text_configs[_POOLING]
        pools_first_token = pooling_config.get("pooling_mode_cls_token") or pooling_config.get("pooling_mode") == "cls"
    else:
        size = _choose_image_side(config, _read_json(name, files[PREPROCESSOR]), image_side)
        is_convolutional = "hidden_sizes" in config
        pools_first_token = not is_convolutional  # a vision transformer's first token is its class token

    content = {
        "column": column,
        "reads": reads,
        "name": name,
        "revision": revision,
        "width": _read_width(config),
        "size": size,
        "pooling": "first" if pools_first_token else "mean",
        "prefix": prefix,
        "sha256": {file: sha256(data) for file, data in files.items()},
    }
    encoder = validate(Encoder, content, name)
    _check_limits(encoder, files)
    return encoder


def read_pinned(encoder: Encoder, folder: Folder | None) -> dict[str, bytes]:
    """Return the content of the encoder's files, checked against the pinned digests.

    Callers build the encoder from these bytes, so a file that changes after the check has no effect.

    Args:
        folder: the site's own copy. With None, the files come from the Hub or the folder that the settings name.

    Raises:
        TaskError: a file is missing or has another digest, or the encoder is not supported or too large.
    """
    names = ENCODER_FILES[encoder.reads]
    folder = _find_folder(encoder, folder, names)
    files = _read_files(folder, names, str(folder))
    for name, data in files.items():
        if sha256(data) != encoder.sha256[name]:
            raise TaskError(
                f"{folder / name}: expected the SHA-256 {encoder.sha256[name]} that the study pins, got "
                f"{sha256(data)}. Get the study's own copy of {encoder.name}"
            )
    _check_limits(encoder, files)
    return files


def read_tokenizer(encoder: Encoder, folder: Folder | None = None) -> dict[str, Any]:
    """Return the content of a text encoder's tokenizer.json, without reading its weights; raises TaskError."""
    folder = _find_folder(encoder, folder, (TOKENIZER,))
    data = _read_files(folder, (TOKENIZER,), str(folder))[TOKENIZER]
    if sha256(data) != encoder.sha256[TOKENIZER]:
        raise TaskError(f"{folder / TOKENIZER}: is not the file that the study pins")
    return _read_json(encoder.name, data)


def _read_width(config: Mapping[str, Any]) -> Any:
    if "hidden_sizes" in config:  # a convolutional network lists the width of each stage
        return config["hidden_sizes"][-1]
    return config.get("hidden_size", config.get("dim"))


def _find_folder(encoder: Encoder, own_copy: Folder | None, names: tuple[str, ...]) -> Folder:
    if own_copy is not None:
        return select_folder(own_copy, encoder)
    if encoder.is_on_hub:
        return _download(encoder.name, encoder.revision, names)
    return Path(encoder.name)


def _check_limits(encoder: Encoder, files: Mapping[str, bytes]) -> None:
    config = _read_config(encoder.name, encoder.reads, files)
    try:
        check_sizes(config, encoder.reads, encoder.size)
        if encoder.reads == "text":
            tokenizer = _read_json(encoder.name, files[TOKENIZER])
            limit_text_length(tokenizer, encoder.size)  # raises for an unsupported tokenizer
    except ValueError as error:
        raise TaskError(f"{encoder.name} is refused: {error}. Choose another encoder") from error
    except (AttributeError, LookupError, TypeError, RecursionError) as error:
        raise TaskError(f"{encoder.name}: expected a valid {CONFIG} and tokenizer, got {error!r:.80}") from error


def _download(name: str, revision: str | None, files: tuple[str, ...]) -> Path:
    """Download files from the Hub, and return their folder. A pinned revision that is cached needs no network."""
    require_library(Path(name), "huggingface_hub", "encoders")
    from huggingface_hub import snapshot_download, try_to_load_from_cache

    try:
        if revision:
            cached = [try_to_load_from_cache(name, file, revision=revision) for file in files]
            if all(isinstance(path, str) for path in cached):  # only a cached file gives a string, its path
                return Path(str(cached[0])).parent
        return Path(snapshot_download(name, revision=revision, allow_patterns=[*files]))
    except Exception as error:  # the errors of huggingface_hub have no common base class
        raise TaskError(
            f"could not get the encoder {name} from the Hugging Face Hub: {_explain_hub_error(error)}. To do without "
            "the Hub, name a copy of its files: --encoder for `new` and `predict`, `encoder` in client.toml"
        ) from error


def _explain_hub_error(error: BaseException) -> str:
    """Return why a download failed. The Hub's client wraps some errors, so their causes are searched."""
    from huggingface_hub.errors import GatedRepoError, RepositoryNotFoundError

    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, GatedRepoError):
            return (
                "the model is gated. Every site needs a token (HF_TOKEN) of an account that has accepted its terms, or "
                "a copy of it"
            )
        if isinstance(cause, RepositoryNotFoundError):
            return "there is no such model, or it is private and needs a token (HF_TOKEN)"
        response = getattr(cause, "response", None)
        if getattr(response, "status_code", None) == HTTPStatus.TOO_MANY_REQUESTS:
            return "the Hub limits the requests from this address, as it often does for cloud functions"
        cause = cause.__cause__
    first_line, _, _ = str(error).strip().partition("\n")
    return first_line.rstrip(".")


def _read_files(folder: Folder, names: tuple[str, ...], source: str) -> dict[str, bytes]:
    missing = [name for name in names if not (folder / name).is_file()]
    if missing:
        raise TaskError(
            f"{source}: expected an encoder with {', '.join(names)}, found no {missing[0]}. Weights are read from one "
            "safetensors file only. To use another copy, set `encoder` in client.toml, or pass --encoder"
        )
    return {name: (folder / name).read_bytes() for name in names}


def _read_json(source: str, data: bytes) -> dict[str, Any]:
    try:
        content = json.loads(data)
    except ValueError as error:
        raise TaskError(f"{source}: expected its configuration as JSON: {error}") from error
    if not isinstance(content, dict):
        raise TaskError(f"{source}: expected its configuration as a JSON object")
    return content


def _read_optional(source: str, file: Path) -> dict[str, Any]:
    if file.is_file():
        return _read_json(f"{source}, {file.name}", file.read_bytes())
    return {}


def _read_config(source: str, reads: str, files: Mapping[str, bytes]) -> dict[str, Any]:
    config = _read_json(source, files[CONFIG])
    if config.get("model_type") not in ARCHITECTURES[reads]:
        raise TaskError(
            f"{source}: expected an encoder of {reads}s with a model_type among {', '.join(ARCHITECTURES[reads])}, "
            f"got {config.get('model_type')!r}"
        )
    if "auto_map" in config:
        raise TaskError(f"{source} asks for remote code (auto_map), which is never run: choose another encoder")
    return config


def _choose_token_limit(config: Mapping[str, Any], text_configs: Mapping[str, Mapping[str, Any]]) -> int:
    """Return the number of tokens after which a text is cut.

    This is the length that the encoder states, or else a default. It never exceeds the number of position embeddings.
    """
    positions = config.get("max_position_embeddings", _DEFAULT_POSITIONS)
    stated_length = text_configs[_SENTENCE_CONFIG].get("max_seq_length")
    if isinstance(stated_length, int):
        usable_positions = positions
        if config["model_type"] not in _WITHOUT_RESERVED_POSITIONS:
            usable_positions -= _RESERVED_POSITIONS
        limits = [stated_length, _MAX_TOKENS, usable_positions]
    else:
        safe_positions = positions - _RESERVED_POSITIONS  # usable in every architecture
        limits = [_DEFAULT_TOKENS, safe_positions, text_configs[_TOKENIZER_SETTINGS].get("model_max_length")]
    return min(limit for limit in limits if isinstance(limit, int))


def _choose_prefix(settings: Mapping[str, Any]) -> Any:
    """Return the prompt to put before each text, or None if there is no suitable prompt.

    The encoder's default prompt is preferred, and then its classification prompt. The query prompt is used only if
    documents have a prompt too, as in the E5 models.
    """
    if not isinstance(settings.get("prompts"), dict):
        return None
    prompts = {name.lower(): text for name, text in settings["prompts"].items()}
    names = []
    default_name = settings.get("default_prompt_name")
    if default_name is not None:
        names.append(str(default_name).lower())
    names.append("classification")
    if prompts.get("document") or prompts.get("passage"):
        names.append("query")
    for name in names:
        if name in prompts:
            return prompts[name] or None
    return None


def _choose_image_side(config: Mapping[str, Any], preprocessor: Mapping[str, Any], image_side: int | None) -> int:
    """Return the side to which images are resized.

    This is usually the encoder's native size. For DINOv2, it is reduced to the smallest of `_SMALL_SIDES` that is at
    least twice `image_side`, the images' typical longer side.
    """
    if config["model_type"] in ("vit", "deit"):  # their position embeddings fit one size
        return int(config.get("image_size", _DEFAULT_PIXELS))
    size = preprocessor.get("crop_size") or preprocessor.get("size") or _DEFAULT_PIXELS
    if isinstance(size, dict):
        size = max((side for side in size.values() if side), default=_DEFAULT_PIXELS)
    native_side = int(size)

    takes_small_sides = config["model_type"].startswith("dinov2") and config.get("patch_size") == _DINOV2_PATCH
    if image_side is None or not takes_small_sides:
        return native_side
    sufficient_sides = [side for side in _SMALL_SIDES if side >= 2 * image_side]
    return min([native_side, *sufficient_sides])
