"""Compare the outputs of two commits on one machine: `python -m tests.reference BASE [OTHER]`."""
