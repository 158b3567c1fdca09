"""PyTorch models: local training, with or without differential privacy, and evaluation.

`user_task` wraps a user's code in a `Task`, and `model_weights` builds, loads and saves its model. `site` serves the
commands, `user_task.script_model` serves a user's own training loop, and both answer a round through `site_round`. The
other subpackages follow a study from start to end:

1. Before training: `data` loads the examples, `checks` tests the task, and `preparation` detects data that a site has
   prepared differently.
2. Private training: `per_example` clips each example's gradient, `privacy` builds the private step on it, `scaling`
   fits the inputs' scales, and `distributed` divides the step among processes. FedAvg trains in `local_epochs` instead.
3. After training: `metrics` measures a model, `private_score` scores it within ε, and `peft` exports adapters.

`on_tables` has the networks on an agreed table. Baselines, personalising and rehearsals are in `comparisons`.
"""
