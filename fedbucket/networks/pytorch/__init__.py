"""PyTorch models: local training, with or without differential privacy, and evaluation.

A user's code is wrapped in a `Task` (task.py). `site` serves the commands, `script_model` serves a user's own training
loop, and both answer a round through `local_training`. The subpackages follow a study from start to end:

1. Before training: `data` loads the examples, `checks` tests the task, and `preparation` detects data that a site has
   prepared differently.
2. Training: `per_example` clips each example's gradient, `privacy` builds the private steps on it, `scaling` fits the
   inputs' scales, and `distributed` divides the steps among processes.
3. After training: `metrics` measures a model, `private_score` scores it within ε, and `peft` exports adapters.

`on_tables` has the networks on an agreed table. Baselines, personalising and rehearsals are in `comparisons`.
"""
