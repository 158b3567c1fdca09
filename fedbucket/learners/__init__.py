"""The interfaces that every kind of model implements, and the types of their results.

A kind of model decides what a client computes from its data, and how the parent updates the model from the total. The
kinds lie in `networks` and `table_models`, and `kinds` registers them. Other packages reach a study's kind through
`kind`, `site` and `comparisons.evaluator`. They import a kind's folder only for a feature that is specific to it.
"""
