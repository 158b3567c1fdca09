"""Hosts for functions, each a process on a free port."""
