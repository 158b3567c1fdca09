"""Tests of the deployment scripts and of the cloud commands in the docs."""
