"""The `Evaluator` of each kind of model: it scores, fits baselines and personalises on one site's data."""
