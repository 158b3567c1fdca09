"""Predicting loan defaults across four lenders, each of which grants one kind of loan."""
