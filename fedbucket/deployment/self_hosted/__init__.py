"""Running a party without cloud functions: polling loops, health checks and the pruning of old objects."""
