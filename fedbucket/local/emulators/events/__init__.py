"""Events between storage and functions, delivered as the clouds deliver them."""
