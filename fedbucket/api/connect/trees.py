"""Convert between *trees* (nested dicts or lists of any library's tensors, as in JAX) and NumPy arrays by name.

A nested name joins its keys with "/": `{"Dense_0": {"kernel": …}}` holds the tensor "Dense_0/kernel".
"""

from collections.abc import Container, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import TaskError
from fedbucket.wording import join_first_few

Arrays = dict[str, NDArray[Any]]


def flatten_tree(tree: Any, tensor_names: Container[str] = (), prefix: str = "") -> Arrays:
    """Return the tensors of a tree as arrays by name; raises TaskError.

    Args:
        tensor_names: the names of known tensors. A list under such a name becomes one array, instead of a subtree.
        prefix: the name of `tree` within an enclosing tree, with a final "/".
    """
    arrays: Arrays = {}
    for key, child in _list_children(tree):
        name = f"{prefix}{key}"
        if _is_branch(child) and name not in tensor_names:
            leaves = flatten_tree(child, tensor_names, f"{name}/")
        else:
            leaves = {name: _to_array(child, name)}
        repeated = arrays.keys() & leaves.keys()
        if repeated:
            raise TaskError(f"two tensors have the name {min(repeated)!r}: rename one; nothing was sent")
        arrays |= leaves
    return arrays


def list_named_leaves(tree: Any, prefix: str = "") -> list[tuple[str, Any]]:
    """Return a tree's leaves as they are, with the names that `flatten_tree` gives them."""
    leaves = []
    for key, child in _list_children(tree):
        name = f"{prefix}{key}"
        leaves += list_named_leaves(child, f"{name}/") if _is_branch(child) else [(name, child)]
    return leaves


def fill_tree(template: Any, arrays: Arrays, prefix: str = "") -> Any:
    """Return a tree with the structure of `template` and the values of `arrays`; raises TaskError if one is missing.

    Every mapping becomes a plain dict. Lists and tuples keep their types.
    """
    children = {}
    for key, child in _list_children(template):
        name = f"{prefix}{key}"
        if name in arrays:
            children[key] = arrays[name]
        elif _is_branch(child):
            children[key] = fill_tree(child, arrays, f"{name}/")
        else:
            available = join_first_few([repr(known_name) for known_name in sorted(arrays)], most=6)
            raise TaskError(
                f"the global model has no tensor {name!r}. It has {available}; nested keys are joined by '/'"
            )
    if isinstance(template, Mapping):
        return children
    if hasattr(template, "_fields"):  # a named tuple
        return type(template)(*children.values())
    return type(template)(children.values())


def list_shapes(tree: Any, prefix: str = "") -> dict[str, tuple[int, ...]]:
    """Return the shapes of a tree's tensors by name. A leaf without a shape, such as None, is left out."""
    shapes: dict[str, tuple[int, ...]] = {}
    for key, child in _list_children(tree):
        name = f"{prefix}{key}"
        if _is_branch(child):
            shapes |= list_shapes(child, f"{name}/")
        elif hasattr(child, "shape"):
            shapes[name] = tuple(child.shape)
    return shapes


def _is_branch(node: Any) -> bool:
    return isinstance(node, Mapping | list | tuple)


def _list_children(tree: Any) -> list[tuple[Any, Any]]:
    if not _is_branch(tree):
        raise TaskError(f"expected tensors by name, in a dict or nested dicts, got {type(tree).__name__}")
    if isinstance(tree, Mapping):
        return list(tree.items())
    return list(enumerate(tree))


def _to_array(tensor: Any, name: str) -> NDArray[Any]:
    is_bfloat16 = "bfloat16" in str(getattr(tensor, "dtype", ""))  # NumPy has no such type
    try:
        if hasattr(tensor, "detach"):  # PyTorch
            tensor = tensor.detach().cpu()
            if is_bfloat16:
                tensor = tensor.float()
            return np.asarray(tensor.numpy())
        array = np.asarray(tensor)
    except (TypeError, ValueError, RuntimeError) as error:
        raise TaskError(f"tensor {name!r}: expected a dense array ({error}); nothing was sent") from error
    if is_bfloat16:
        return array.astype(np.float32)
    return array
