"""What stored studies with a retired method (`protocol.settings.retired`) need in order to open. Nothing here fits.

`plans` has their rounds, from which ledgers compute the charges, and `evaluations` reads their results.
"""
