"""The local emulators behave like the clouds."""
