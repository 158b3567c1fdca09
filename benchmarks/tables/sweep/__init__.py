"""Default table studies on public tables that nobody chose, beside statsmodels and pandas."""
