"""Table studies from data frames, for notebooks and scikit-learn."""
