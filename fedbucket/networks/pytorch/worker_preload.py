"""Imported only by the fork server that starts a task's workers, so that they need not each import torch for seconds.

The forks would inherit the state of the global random generators, and all draw the same numbers, so each is reseeded.
"""

import os
import sys

import numpy as np
import torch

import fedbucket.networks.tasks.child_processes  # noqa: F401 - every worker needs it to import the task

if sys.platform != "win32":
    os.register_at_fork(after_in_child=torch.default_generator.seed)
    os.register_at_fork(after_in_child=np.random.seed)  # noqa: TID251 - seeded for the task; nothing is drawn here
