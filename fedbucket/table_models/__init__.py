"""Models and statistics of a table, whose sites upload sums over their rows."""
