"""The commands that set up a consortium and decide on its studies."""
