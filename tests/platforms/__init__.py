"""Tests for every operating system. With `--confcutdir tests/platforms`, they need nothing else of the suite."""
