"""The clouds on one machine do as the clouds do."""
