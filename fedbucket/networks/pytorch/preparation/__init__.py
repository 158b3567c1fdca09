"""Find out whether a site has prepared its data differently from the others. No result leaves the site."""
