"""A member's review of a proposed study, and the decision to approve or decline it."""
