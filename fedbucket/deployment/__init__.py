"""Running a party: in cloud functions, on its own hardware or from its own training code.

Each subpackage imports only those before it: `runtime`, `cloud`, `self_hosted`, `connect`. Function packages contain
only `runtime`.
"""
