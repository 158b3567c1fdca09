"""The names of the fields in a JSON document."""


def field_names(value, path=""):
    if isinstance(value, list):
        return {name for item in value for name in field_names(item, f"{path}[]")}
    if isinstance(value, dict):
        return {name for key, item in value.items() for name in {f"{path}.{key}", *field_names(item, f"{path}.{key}")}}
    return set()
