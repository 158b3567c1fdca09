"""A member's privacy budget: its balance, and its repair after a backup was restored."""
