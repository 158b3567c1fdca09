"""A whole federation on one machine, with the same handlers, differential privacy and secure aggregation as in a cloud.

Start reading at `run`. The subpackage `emulators` runs the deployable functions on emulated clouds.
"""
