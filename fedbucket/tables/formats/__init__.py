"""Readers that turn CSV files, Parquet files, workbooks and image folders into cells."""
