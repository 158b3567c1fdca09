"""Size limits for reading a site's table, in studies with `[table] version = 2`."""

MAX_COLUMNS = 20_000  # columns of a file, used or not
MAX_CELL = 1_000  # characters; a longer cell counts as missing
MAX_CONTENT = 20_000  # characters of a text that a pretrained encoder embeds; the rest is not read
MAX_IMAGE = 64 * 2**20  # bytes of an image file; a larger one counts as missing
MAX_ROW = 2**25  # characters of a row in a text file
MAX_TEXT = 2**36  # characters of a text file, after decompression
MAX_OTHER_LINES = 5_000_000  # lines of a text file that are no rows, such as blank ones
# The text columns of a Parquet file share this many bytes equally, or this many times the file's size.
MAX_PARQUET_TEXT = 2**30
MAX_PARQUET_EXPANSION = 1_000
SHORT_TEXT = 100  # bytes per row that such a column may have in any case
MAX_WORKBOOK = 2**30  # bytes of a workbook, after decompression: a sheet is held in memory
MAX_SHEET_CELLS = 100_000_000  # from A1 to a sheet's last filled row and column
MAX_BLANK_CELLS = 5_000_000  # of those, in wholly empty rows and columns
# Rows before the inclusion criteria. The privacy noise assumes that one row changes a sum by a norm of at most 1. To
# keep that true despite rounding errors, sums are multiplied by `table_models.sums.learner.ROW_NORM`, slightly below 1.
# That margin is enough for a sum of this many rows.
MAX_ROWS = 10**8

# The following limits count values: rows × used columns. A value takes up to 8 bytes.
MAX_VALUES = 250_000_000  # the largest table that is held in memory
LARGE_VALUES = 12_000_000  # a larger table is kept in blocks on disk, wherever that is possible
# One process may simulate several sites. If their declared sizes add up to more than this, each of their tables with
# more than `SAMPLE_VALUES` values counts as large.
CROWDED_VALUES = 18_000_000
BLOCK_VALUES = 2_000_000  # the size of one block
SAMPLE_VALUES = 3_000_000  # the sample of a large table, for computations that need all their rows in memory
POOLED_VALUES = 6_000_000  # the sample of all tables together, for the pooled baselines of a local run
