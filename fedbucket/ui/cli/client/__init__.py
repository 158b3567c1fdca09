"""The commands of `fedbucket client`."""
