"""Storage: emulators behind the clouds' own SDKs, each a process on a free port."""
