"""A report as HTML, terminal text, notebook output or a Word document."""
