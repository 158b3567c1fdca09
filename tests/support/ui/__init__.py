"""Driving the command line, the console and a browser."""
