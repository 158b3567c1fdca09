"""Reading, parsing and checking a site's tables, from files or SQL. Nothing here needs PyTorch.

Each subpackage imports only those before it: `formats`, `rows`, `blocks`, `detect`, `schema`, `dictionaries`,
`checks`, `sql`.
"""
