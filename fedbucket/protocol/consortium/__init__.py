"""The objects that a consortium's members exchange: invitations, cards, offers, decisions and heartbeats."""
