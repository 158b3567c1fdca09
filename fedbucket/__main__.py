"""`python -m fedbucket`: the command line."""

from fedbucket.ui.cli import main

main()
