"""Run a site or the coordinator, in cloud functions or on its own hardware.

The subpackages are layered in the order `runtime`, `cloud`, `self_hosted`, and each imports only earlier ones. Only
`runtime` is deployed to cloud functions.
"""
