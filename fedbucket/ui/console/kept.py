"""The results of POST requests that a later GET shows. They stay in the console's memory, and hold no scored row."""

from threading import Lock

_MAX_ENTRIES = 100  # beyond this, the oldest results are dropped, and their pages offer to compute them again


class Kept:
    """Results by their class and a key, such as a study's name."""

    def __init__(self) -> None:
        self._results: dict[tuple[type, str], object] = {}
        self._lock = Lock()

    def put(self, key: str, result: object) -> None:
        """Keep a result, in place of an earlier one of its class."""
        with self._lock:
            self._results.pop((type(result), key), None)  # so that it becomes the newest entry
            self._results[type(result), key] = result
            if len(self._results) > _MAX_ENTRIES:
                del self._results[next(iter(self._results))]

    def find[Result](self, kind: type[Result], key: str) -> Result | None:
        """Return the kept result of a class; None if there is none."""
        result = self._results.get((kind, key))
        return result if isinstance(result, kind) else None
