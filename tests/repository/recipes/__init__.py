"""Apply each recipe of the developer's guide to a copy of the package, and check that it works."""
