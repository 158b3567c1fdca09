"""Detection of how a file is written, such as its delimiter, decimal mark and date format."""
