"""Tables that are too large for memory, stored as blocks of parsed rows in a scratch folder."""
