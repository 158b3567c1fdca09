"""Collecting failures, so that one client or federation does not hold up the others."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def collect_failures(failures: list[Exception], note: str | None = None) -> Iterator[None]:
    """Append an exception raised in this context to `failures`, and continue."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - even a bug must not block the others
        if note is not None:
            error.add_note(note)
        failures.append(error)
