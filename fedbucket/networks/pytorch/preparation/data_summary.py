"""A rough summary of a site's inputs and targets, which people can compare between sites."""

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from fedbucket.client.privacy.input_statistics import Values
from fedbucket.protocol.settings.train import Name

_MAX_CLASSES = 20  # without agreed classes, a target with more values is summarised as an amount


def name_columns(tables: Sequence[Values], noun: str, known: Mapping[int, Sequence[Name]]) -> dict[str, Values]:
    """Return all columns by name. `known` has the names of some tables' columns, by the tables' positions."""
    columns: dict[str, Values] = {}
    for position, table in enumerate(tables):
        names = known.get(position, ())
        for index, values in enumerate(table.T):
            name = repr(names[index]) if len(names) == table.shape[1] else None
            if name is None or name in columns:
                name = f"{noun} {len(columns)}"
            columns[name] = values
    return columns


def summarise(inputs: Mapping[str, Values], targets: Mapping[str, Values], classes: Sequence[Name]) -> Iterator[str]:
    """Yield a table of quartiles to one significant digit, and the shares of gaps and of labels to 10 %."""
    labels = {name: values for name, values in targets.items() if _holds_labels(values, len(classes))}
    amounts = {name: values for name, values in {**inputs, **targets}.items() if name not in labels}
    width = max(map(len, amounts), default=0)

    def format_row(name: str, cells: Sequence[str]) -> str:
        return f"  {name:<{width}}" + "".join(f"  {cell:>14}" for cell in cells)

    yield format_row("", ["lower quartile", "median", "upper quartile", "missing"])
    for name, values in amounts.items():
        yield format_row(name, [*_format_quartiles(values), _format_share(np.isnan(values).mean())])
    for name, values in labels.items():
        if len(targets) == 1:
            yield f"  labels: {_format_labels(values, classes)}"
        else:
            yield f"  labels of {name}: {_format_labels(values, classes=())}"


def _format_quartiles(values: Values) -> list[str]:
    finite = values[np.isfinite(values)]
    if not len(finite):
        return ["–"] * 3
    rounded = [float(f"{quartile:.1g}") for quartile in np.quantile(finite, [0.25, 0.5, 0.75])]
    return [f"{value:zg}" for value in rounded]


def _format_share(share: float) -> str:
    """Round a share to a multiple of 10 %, but never so that a few values read as none, or most as all."""
    percent = 10 * round(10 * share)
    if percent == 0:
        return "≤ 5 %"
    if percent == 100 and share < 1:
        return "≥ 95 %"
    return f"{percent} %"


def _holds_labels(values: Values, classes: int) -> bool:
    known = values[values >= 0]
    return len(known) > 0 and bool(np.isin(known, range(max(classes, _MAX_CLASSES) + 1)).all())


def _format_labels(values: Values, classes: Sequence[Name]) -> str:
    shares = []
    for label in range(max(len(classes), int(np.nanmax(values)) + 1)):
        name = f"{label} ({classes[label]!r})" if label < len(classes) else str(label)
        shares.append(f"{name}: {_format_share(np.mean(values == label))}")
    shares.append(f"missing or negative: {_format_share(1 - float(np.mean(values >= 0)))}")
    return ", ".join(shares)
