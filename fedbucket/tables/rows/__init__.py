"""From cells to training rows: parsing, inclusion criteria, encoding and the hold-out split."""
