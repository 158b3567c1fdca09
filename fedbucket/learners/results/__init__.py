"""Typed results of a study: what the terminal, the report, the console and the exports render."""
