"""The kinds of model: what a client computes from its data, and what the parent makes of the aggregate.

Each kind has one folder, which `kinds` registers. Other packages use only the interfaces in `kind` and `site`. The
kinds share `sums`, `tasks`, `proposals`, `evaluation`, `prediction` and `results`.
"""
