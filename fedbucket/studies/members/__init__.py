"""Membership of a consortium: inviting, joining, admitting and offering tables."""
