"""The console: a local web interface to the buckets. It keeps no state, and uses the same functions as the commands."""
