"""Return freed memory to the operating system."""

import ctypes
import sys

_LARGE_MODEL_BYTES = 2**24  # with a smaller model, fetching the pages again costs more than their release is worth


def trim_heap(model_bytes: int) -> None:
    """Release the memory of freed tensors, if the model is large and the C library is glibc.

    glibc keeps freed blocks of up to 32 MiB for reuse. A whole update does not fit into them, so without this call its
    memory would add to the peak of training.
    """
    if sys.platform == "linux" and model_bytes >= _LARGE_MODEL_BYTES:
        library = ctypes.CDLL(None)
        if hasattr(library, "malloc_trim"):
            library.malloc_trim(0)
