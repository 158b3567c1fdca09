"""The stored form of a personalised table model. `comparisons.personalization` fits it."""
