"""The user interfaces: the command line (`cli`), the browser console (`console`) and the notebook API (`notebook`).

They read input and show results. The work itself belongs in the other packages.
"""
