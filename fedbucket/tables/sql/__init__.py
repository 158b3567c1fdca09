"""Make a member's table from its own database: `fedbucket extract`. No round imports this package."""
