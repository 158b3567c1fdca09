"""Storage emulators, which the clouds' own SDKs connect to. Each is a process on a free port."""
