"""Data and programs from earlier releases still work, and their unfinished studies can be resumed."""
