"""Networks on an agreed table: the only part of `networks` that imports `table_models`."""
