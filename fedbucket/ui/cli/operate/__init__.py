"""The commands that deploy, monitor and maintain a party."""
