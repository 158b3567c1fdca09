"""Divide one client's round of private training among the processes (ranks) that torchrun starts."""
