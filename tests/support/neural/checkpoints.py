"""A checkpointer in memory."""

import copy


class Saves:
    """A checkpointer that keeps a checkpoint of every step, and resumes from `start`."""

    def __init__(self, start=None):
        self.start = start
        self.saved = []

    def with_identity(self, **_):
        return self

    def latest(self):
        return self.start

    def step_done(self, make_checkpoint):
        self.saved.append(copy.deepcopy(make_checkpoint()))
