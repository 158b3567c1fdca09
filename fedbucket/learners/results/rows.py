"""Records of one type that convert to a data frame."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, TypeVar

from fedbucket.extras import wrap_user_errors
from fedbucket.protocol.documents import Document

if TYPE_CHECKING:
    from pandas import DataFrame

Row = TypeVar("Row")


class Rows(tuple[Row, ...]):
    """A tuple of records of one type, which converts to a data frame.

    Example:
        last_round = run.rounds[-1]
    """

    __slots__ = ()

    def frame(self) -> "DataFrame":
        """Return the rows as a pandas data frame with one column per field; raises FedbucketError without pandas.

        Example:
            run.metrics.frame().query("name == 'test/auc'")
        """
        with wrap_user_errors("pandas"):
            from pandas import DataFrame
        return DataFrame([_as_dict(row) for row in self])


def _as_dict(row: Any) -> dict[str, Any]:
    if isinstance(row, Document):
        return row.model_dump()
    if hasattr(row, "_asdict"):  # a named tuple
        return dict(row._asdict())
    return asdict(row)
