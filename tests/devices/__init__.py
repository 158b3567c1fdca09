"""Tests on a second device. `test_stand_in.py` runs them on a stand-in, and `make test-gpu` on a real GPU."""
