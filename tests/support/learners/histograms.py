"""Make up the final model of a statistics study."""


def with_counts(study, **first_counts):
    """Return a final state in which each named column has these counts in its first bins. All other counts are 0."""
    state = study.learner.initial_state()
    for name, counts in first_counts.items():
        stored = study.learner.histograms(state)[name].counts  # for a category, a view of the state's tensor
        stored[: len(counts)] = counts
    return state
