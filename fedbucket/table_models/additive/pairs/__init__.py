"""Interactions between two columns: screening the candidates, and fitting the chosen pairs."""
