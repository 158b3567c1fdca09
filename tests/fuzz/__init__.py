"""Coverage-guided fuzzing of the parsers with atheris. Run `make fuzz` on Linux."""
