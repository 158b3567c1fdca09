"""Small federations, mostly in memory."""
