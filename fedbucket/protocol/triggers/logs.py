"""Structured logging for cloud functions: one JSON object per line, with fields that identify the current event."""

import json
import logging
import sys
import time
from contextvars import ContextVar
from typing import Any

context: ContextVar[dict[str, Any] | None] = ContextVar("context", default=None)
"""The fields that are added to every log line: step, event, federation, round and client."""


def log_as_json() -> None:
    """Format every log record as one JSON object, on the platform's handlers or else on standard output.

    Google's Cloud Logging reads `severity`, `message` and `time` from such a line, and keeps the rest as fields.
    Azure's Application Insights keeps the whole line as the trace's message, which a query can read with parse_json().
    """
    root = logging.getLogger()
    if not root.handlers:
        root.addHandler(logging.StreamHandler(sys.stdout))
    for handler in root.handlers:
        handler.setFormatter(JsonLines())
    root.setLevel(logging.INFO)
    for library in ("azure", "google", "urllib3", "botocore"):  # they log every request, with headers
        logging.getLogger(library).setLevel(logging.WARNING)


class JsonLines(logging.Formatter):
    """Formats a record as one JSON object, which includes the fields in `context`."""

    converter = staticmethod(time.gmtime)  # makes `formatTime` use UTC

    def format(self, record: logging.LogRecord) -> str:
        timestamp = self.formatTime(record, "%Y-%m-%dT%H:%M:%S")
        line: dict[str, Any] = {
            "severity": record.levelname,
            "message": record.getMessage(),
            "time": f"{timestamp}.{int(record.msecs):03d}Z",
            "logger": record.name,
        }
        line.update(context.get() or {})
        line.update(getattr(record, "fields", {}))  # from a log call with extra={"fields": …}
        if record.exc_info:
            line["stack_trace"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False, default=str)
