"""Evaluate the conditions on cloud permissions, so that test_contract.py can check them without a cloud.

Azure's conditions use attribute-based access control (ABAC), and Google's the Common Expression Language (CEL).
Only the subset of each language that `infra/` uses is supported.
"""

import fnmatch
import operator
import re
from collections.abc import Callable

BLOBS = "Microsoft.Storage/storageAccounts/blobServices/containers/blobs"
READ = f"{BLOBS}/read"
ADD = f"{BLOBS}/add/action"
WRITE = f"{BLOBS}/write"

_PYTHON_TOKENS = {"AND": "and", "&&": "and", "OR": "or", "||": "or", "NOT": "not", "!": "not", "(": "(", ")": ")"}

_ABAC = re.compile(
    r"SubOperationMatches\{'(?P<sub>[^']*)'\}"
    r"|ActionMatches\{'(?P<action>[^']*)'\}"
    r"|@(?P<source>Resource|Request)\[(?P<attribute>[^\]]*)\] (?P<operator>\w+) '(?P<value>[^']*)'"
    r"|(?P<connective>AND|OR|NOT|!|\(|\))"
)
_ABAC_OPERATORS = {"StringEquals": operator.eq, "StringStartsWith": str.startswith, "StringLike": fnmatch.fnmatchcase}


def abac_allows(condition: str, action: str, container: str, key: str, listing: bool = False) -> bool:
    """Return whether an Azure condition allows an action on a blob. For a listing, `key` is the prefix."""
    attributes = {("Resource", BLOBS.removesuffix("/blobs") + ":name"): container}
    if listing:
        attributes["Request", f"{BLOBS}:prefix"] = key
    else:
        attributes["Resource", f"{BLOBS}:path"] = key

    def evaluate_term(match: re.Match[str]) -> bool:
        if match["sub"] is not None:
            return listing and match["sub"] == "Blob.List"
        if match["action"] is not None:
            return action == match["action"]
        actual = attributes.get((match["source"], match["attribute"]))
        if actual is None:
            return False  # an attribute that the request does not have
        compare = _ABAC_OPERATORS[match["operator"]]
        return compare(actual, match["value"])

    return _evaluate(_ABAC, condition, evaluate_term)


# A term, as in `resource.name.endsWith(".json")`.
_CEL_TERM = r'resource\.name\.(?P<method>startsWith|endsWith)\("(?P<value>[^"]*)"\)'
_CEL_OPERATOR = r"(?P<connective>&&|\|\||\(|\))"  # &&, || or a parenthesis
_CEL = re.compile(f"{_CEL_TERM}|{_CEL_OPERATOR}")


def iam_allows(condition: str, bucket: str, key: str) -> bool:
    """Return whether a Google condition holds for an object."""
    name = f"projects/_/buckets/{bucket}/objects/{key}"

    def evaluate_term(match: re.Match[str]) -> bool:
        if match["method"] == "startsWith":
            return name.startswith(match["value"])
        return name.endswith(match["value"])

    return _evaluate(_CEL, condition, evaluate_term)


def _evaluate(grammar: re.Pattern[str], condition: str, evaluate_term: Callable[[re.Match[str]], bool]) -> bool:
    """Translate the condition into a Python expression of True and False, and evaluate that expression."""
    parts = []
    end = 0
    for match in grammar.finditer(condition):
        skipped = condition[end : match.start()]
        assert not skipped.strip(), f"not understood: {skipped!r}"
        if match["connective"]:  # a logical operator or a parenthesis
            parts.append(_PYTHON_TOKENS[match["connective"]])
        else:
            parts.append(str(evaluate_term(match)))
        end = match.end()
    assert not condition[end:].strip(), f"not understood: {condition[end:]!r}"
    return bool(eval(" ".join(parts), {"__builtins__": {}}))
