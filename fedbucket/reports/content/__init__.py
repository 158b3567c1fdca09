"""The content of a report, independent of its format: the run's summary, rounds, privacy and warnings."""
