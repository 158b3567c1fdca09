"""Collecting failures, so that one client or federation does not hold up the others."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def gathered(failures: list[Exception], note: str | None = None) -> Iterator[None]:
    """Add an exception within this context to `failures`, and go on."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - nor must a mistake of ours
        if note is not None:
            error.add_note(note)
        failures.append(error)
