"""The round numbers in which a site's size is declared, and with which a site compares its rows."""

import math

from fedbucket.tables.rows.holdout import HELD_OUT


def round_up_count(rows: int) -> int:
    """Round a positive count up to tens, and to two significant digits."""
    digits = len(str(rows))
    step: int = 10 ** max(1, digits - 2)  # 43 rounds up to 50, 431 to 440, and 4,310 to 4,400
    return math.ceil(rows / step) * step


def widen_for_network(card_size: int) -> int:
    """Return the size that a private network's study declares by default: all of a member's rows, rounded up.

    A card may count only four fifths of the rows. A network's split is public, so a coordinator could choose a schema
    under which any number of them are training rows.
    """
    most_rows = card_size * HELD_OUT // (HELD_OUT - 1)
    return round_up_count(most_rows)


def choose_declared_size(card_size: int | None, wanted: int, *, has_table: bool) -> int:
    """Return the smallest size, from `wanted` up, that a member accepts for private training without counting its rows.

    It covers the member's card, and is either the card's own size or a round number. Any other number could be
    chosen so that one example decides whether the member's data exceed it.
    """
    smallest = card_size or 1
    if card_size and has_table:
        smallest = widen_for_network(card_size)
    size = max(smallest, wanted)
    return size if size == card_size else round_up_count(size)
