"""PyTorch models: local training, with or without differential privacy, and evaluation.

A user's code is wrapped in a `Task` (task.py). `site` serves the commands, `script_model` serves a user's own training
loop, and both answer a round through `local_training`. The subpackages follow a study from start to end:

1. Before training: `data` loads the examples, `checks` tests the task, and `preparation` detects data that a site has
   prepared differently.
2. Training: `per_example` clips each example's gradient, `privacy` builds the private steps on it, and `distributed`
   divides them among processes.
3. After training: `metrics` measures a model, `baselines` trains the local-only and pooled models, and
   `personalization` adapts a model to one site. Each of these three imports only those before it.
4. On request: `private_score` scores the final model within ε, `peft` exports adapters, and `rehearsal` runs the sites
   of `fedbucket.simulate`.
"""
