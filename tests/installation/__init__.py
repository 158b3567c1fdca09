"""Tests of the package as pip installs it."""
