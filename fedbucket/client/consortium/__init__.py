"""A client as a member of a consortium: approvals, keys, reservations and its part in each study."""
