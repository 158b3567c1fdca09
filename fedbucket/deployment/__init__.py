"""Run a site or the coordinator: in cloud functions, on its own hardware or from its own training code.

The subpackages are layered in the order `runtime`, `cloud`, `self_hosted`, `connect`, and each imports only earlier
ones. Of the four, only `runtime` is deployed to cloud functions.
"""
