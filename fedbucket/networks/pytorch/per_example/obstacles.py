"""Describe the error that keeps a model off the vectorised path, with the operation and the line that raised it."""

import traceback
from pathlib import Path

import torch

from fedbucket.protocol.errors import UnsupportedModel

_LIBRARIES = (Path(torch.__file__).parent, Path(__file__).parents[3])  # the folders of torch and fedbucket


def describe_error(error: BaseException) -> str:
    """Return a clause about an error from a trial on synthetic values."""
    original = error
    while original.__cause__ is not None:
        original = original.__cause__
    if isinstance(error, UnsupportedModel):
        return f"{error}{_locate(original)}"
    first_line = str(original).partition("\n")[0]
    first_sentence = first_line.partition(". ")[0].rstrip(".")
    operation, *_ = getattr(original, "__notes__", ["the model"])  # `Taps` notes the torch function that failed
    return f"{operation} fails under vmap with {type(original).__name__}: {first_sentence}{_locate(original)}"


def _locate(error: BaseException) -> str:
    """Return the innermost line outside torch and fedbucket, in brackets; an empty string if there is none."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename)
        is_library = any(path.is_relative_to(folder) for folder in _LIBRARIES) or path.name == "contextlib.py"
        if not is_library:
            code = f": {frame.line}" if frame.line else ""
            return f" (line {frame.lineno} of {path.name}{code})"
    return ""
