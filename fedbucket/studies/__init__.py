"""The life of a study, from its first draft to the audit of its privacy claim.

The command line, the console and the notebook API all call this package. Each subpackage imports only those before
it: `check`, `create`, `members`, `budget`, `evaluate`, `propose`, `approve`, `monitor`, `audit`.
"""
