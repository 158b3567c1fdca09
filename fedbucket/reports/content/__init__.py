"""What a report says, in any format: the run's summary, its rounds, privacy and warnings."""
