"""The tables, figures and text that present a fitted regression."""
