"""A covering sample of a grid of test cases, for the marker `sampled`."""


def choose_covering(cases):
    """Return the indices of a few cases in which every value of every parameter occurs.

    Each case is a set of (parameter, value) pairs. Each step takes the case with the most uncovered pairs. A tie goes
    to the case whose pairs have been used least.
    """
    uses = dict.fromkeys(set().union(*cases), 0)

    def rank(index):
        counts = [uses[value] for value in cases[index]]
        return counts.count(0), -sum(counts)

    chosen = set()
    while 0 in uses.values():
        best = max(range(len(cases)), key=rank)
        chosen.add(best)
        for value in cases[best]:
            uses[value] += 1
    return chosen
