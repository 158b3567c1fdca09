"""The soak test: a federation on emulated clouds, whose real processes are killed, stalled and disconnected."""
