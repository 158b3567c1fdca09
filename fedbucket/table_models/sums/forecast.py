"""The forecast of a study's precision, made before its budget is spent."""

from typing import NamedTuple

from fedbucket.protocol.notices import Notice, list_warning_texts


class Forecast(NamedTuple):
    """A forecast in plain text, without command-line flags.

    The text may mention an assumed event rate. That rate is only displayed, and is never published with the study.

    Attributes:
        precision: a sentence on the expected width of the intervals or margins; None if there is none.
        notices: reasons why the study may fail to give a usable result.
    """

    precision: str | None = None
    notices: tuple[Notice, ...] = ()

    @property
    def warnings(self) -> tuple[str, ...]:
        """The texts of the notices, without those that are only informational."""
        return tuple(list_warning_texts(self.notices))
