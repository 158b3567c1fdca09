"""Entry points for Azure functions, with one folder for the client and one for the parent.

A deployed function consists of the files of one folder and the `fedbucket` package.
"""
