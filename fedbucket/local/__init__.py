"""A whole federation on one machine, with the same handlers, noise and masks as in a cloud.

Start reading at `run`. The subpackage `emulators` runs the deployable functions on emulated clouds.
"""
