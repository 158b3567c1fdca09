"""The names of the fields in a JSON document."""


def field_names(value, path=""):
    """Return the path of every field, such as ".rounds[].verdict"."""
    names = set()
    if isinstance(value, list):
        for element in value:
            names |= field_names(element, f"{path}[]")
    elif isinstance(value, dict):
        for key, child in value.items():
            names.add(f"{path}.{key}")
            names |= field_names(child, f"{path}.{key}")
    return names
