"""The user's model, data and loss, as a `Task`. Start at `task`."""
