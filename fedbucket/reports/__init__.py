"""Reading a recorded run, and rendering or exporting it.

Each subpackage imports only those before it: `content`, `figures`, `render`, `runs`.
"""
