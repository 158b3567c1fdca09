"""The quality of any model's predictions, from bounded sums.

This package is independent of the kind of model. `risk_sums.RiskSums` and `error_sums.ErrorSums` turn predictions and
outcomes into the sums of two rounds. `risk_figures` and `error_figures` turn the totals, noised or exact, into metrics
with 95 % intervals. The caller decides which rows are summed, and so whether a round is marked as held out.
"""
