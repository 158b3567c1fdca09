"""Stores that tests inspect, restrict or break."""
