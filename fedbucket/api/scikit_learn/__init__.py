"""Table models as estimators and scorers of scikit-learn."""
