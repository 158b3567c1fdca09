"""A query of numbers, and the cells of an extracted table."""

from pyarrow import parquet

NUMBERS = "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {}) "


def cells(name="x"):
    return parquet.read_table("cohort.parquet")[name].to_pylist()
