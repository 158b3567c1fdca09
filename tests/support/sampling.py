"""Choose a few cases of a parametrized test that cover all parameter values, for the pytest marker `sampled`."""


def choose_covering(cases):
    """Return the indices of a few cases in which every value of every parameter occurs.

    Each case is a set of (parameter, value) pairs. Each step takes the case with the most uncovered pairs. A tie goes
    to the case whose pairs have been used least.
    """
    uses = dict.fromkeys(set().union(*cases), 0)

    def rank(index):
        counts = [uses[pair] for pair in cases[index]]
        uncovered_pairs = counts.count(0)
        earlier_uses = sum(counts)
        return uncovered_pairs, -earlier_uses

    chosen = set()
    while 0 in uses.values():
        best = max(range(len(cases)), key=rank)
        chosen.add(best)
        for pair in cases[best]:
            uses[pair] += 1
    return chosen


def spread_out(indices, limit):
    """Return at most `limit` evenly spaced indices, starting with the first."""
    count = min(limit, len(indices))
    return {indices[number * len(indices) // count] for number in range(count)}
