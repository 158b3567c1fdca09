"""Building the parent or a client from its settings, for cloud functions, jobs and own hardware."""
