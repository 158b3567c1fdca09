"""The kinds of model: what a client computes from its data, and how the parent updates the model from the total.

Each kind has one folder, which `kinds` registers. Other packages use only the interfaces in `kind` and `site`. The
kinds share `sums`, `tasks`, `proposals`, `evaluation`, `prediction` and `results`.
"""
