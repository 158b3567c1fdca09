"""Scale the inputs and the targets of an untrained model, so that it trains on data in their own units."""
