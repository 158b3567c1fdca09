"""Word the mistakes in a form, with the labels of its fields."""

from fedbucket.protocol.errors import RequestError, SettingsError

_FORM_LABEL_BY_FIELD = {
    "by": "Compare groups by",
    "column": "Column of predictions",
    "days": "Days for which the approval lasts",
    "described": "Describe",
    "epsilon": "ε",
    "event": "Outcome or event",
    "event_rate": "Expected share with the outcome",
    "grid": "Estimate at",
    "group": "Compare groups by",
    "include": "Include only rows where",
    "included": "Members",
    "is_private": "Privacy",
    "kind": "Kind of study",
    "other_budget": "Total ε to grant",
    "references": "Outcome or event",
    "rounds": "Fitting rounds",
    "score": "Published score",
    "source": "Columns from",
    "target": "Outcome",
    "time": "Follow-up time",
    "upload": "Invitation or draft",
}


def describe_mistake(error: Exception) -> str:
    """Return the message of an error, with field names replaced by the form's labels."""
    if isinstance(error, RequestError):
        message = f"{_label(error.field)}: {error.problem}"
        related_labels = [_label(field) for field in error.related if field != error.field]
        if related_labels:
            message += f" (see {', '.join(related_labels)})"
        return message
    if isinstance(error, SettingsError):
        return "\n".join(error.problems)
    return str(error)


def _label(field: str) -> str:
    return _FORM_LABEL_BY_FIELD.get(field, field.replace("_", " ").capitalize())
