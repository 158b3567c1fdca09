"""The user interfaces: the command line (`cli`) and the browser console (`console`).

They read input and show results. The work itself belongs in the other packages.
"""
