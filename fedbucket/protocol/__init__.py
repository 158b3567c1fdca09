"""What the parties agree on: object keys, records, settings, weight files, stores and triggers.

Code belongs here if the parent and the clients must both read or compute something in the same way. This package
imports no other package of fedbucket.
"""
