"""The time of the steps that an analyst waits for, each beside a yardstick from the same run."""
