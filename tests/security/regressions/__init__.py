"""Past violations of a guarantee. Each prints one JSON line: `python -m tests.security.regressions.NAME`."""
