"""The console: a local view of the buckets in a browser. It keeps no state, and calls what the commands call."""
