"""Helpers for the tests of `fedbucket extract`."""

from pyarrow import parquet

# The start of a query. `NUMBERS.format(5)` defines the table `numbers`, whose column `n` holds 1 to 5.
NUMBERS = "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {}) "


def cells(name="x"):
    """Return the values of a column of cohort.parquet in the current folder."""
    return parquet.read_table("cohort.parquet")[name].to_pylist()
