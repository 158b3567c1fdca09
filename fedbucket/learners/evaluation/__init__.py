"""The records of a model's evaluation, and the sums that evaluate predicted probabilities of any kind of model.

`risk_sums.RiskSums` turns predictions and outcomes into the sums of two rounds. `risk_figures` turns the totals, noised
or exact, into metrics with 95 % intervals. The caller decides which rows are summed, and so whether a round is marked
as held out.
"""
