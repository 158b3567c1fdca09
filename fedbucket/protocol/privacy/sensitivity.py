"""L2 sensitivities Δ: how far one protected unit of data (an example or a client) can move a released update.

The noise is a multiple of Δ, so the guarantee holds only under the conditions that each function states. Both sides
compute Δ from public settings: a client for its noise, and the parent for weighting releases. An allowance for rounding
the update is added later, by `client.privacy.lattice.padded_sensitivity`.

In the formulas, η is the learning rate, C the clipping norm, n the declared number of examples and ℓ_i the loss of
example i.
"""

from typing import Literal

from fedbucket.protocol.privacy.checks import require_one_of, require_positive, require_positive_integer

# Softmax regression on rows ‖x‖ ≤ 1 with a bias, which is one more input of 1: ‖(x, 1)‖² ≤ 2. A row's gradient is
# (p − y)(x, 1)ᵀ, where the predicted probabilities p and the one-hot label y satisfy ‖p − y‖ ≤ √2. The norm of its
# Hessian is at most ½‖(x, 1)‖².
SOFTMAX_LIPSCHITZ = 2.0
SOFTMAX_SMOOTHNESS = 1.0
ROUNDING_ALLOWANCE = 2.0**-10  # relative allowance for floating-point error in the sensitivity of several steps
_MAX_EXAMPLES = 2**20  # with more, the rounding error of a float64 sum could exceed that allowance

Adjacency = Literal["add-or-remove", "replace-one"]


def client_sensitivity(clip_norm: float) -> float:
    """Return 2C: the whole data set of one client is replaced, and its update is clipped to C = `clip_norm`."""
    return 2 * require_positive("clip_norm", clip_norm)


def example_sensitivity(clip_norm: float, adjacency: Adjacency) -> float:
    """Return the sensitivity of a sum of gradients, each clipped to C = `clip_norm`.

    It is C where one example is added or removed, and 2C where one is replaced.
    """
    require_one_of("adjacency", adjacency, ("add-or-remove", "replace-one"))
    bound = require_positive("clip_norm", clip_norm)
    if adjacency == "replace-one":
        return 2 * bound
    return bound


def one_step_sensitivity(learning_rate: float, clip_norm: float, declared_examples: int, adjacency: Adjacency) -> float:
    """Return the sensitivity of u = −η(1/n)Σ clip(∇ℓ_i, C): ηC/n (add-or-remove) or 2ηC/n (replace-one).

    It holds for any model, because each example's gradient is computed separately and clipped. n is the declared number
    of examples: a public constant, which reveals nothing about who is in the data.
    """
    learning_rate = require_positive("learning_rate", learning_rate)
    declared_examples = require_positive_integer("declared_examples", declared_examples)
    return learning_rate / declared_examples * example_sensitivity(clip_norm, adjacency)


def output_perturbation_sensitivity(
    learning_rate: float,
    lipschitz: float,
    smoothness: float,
    steps: int,
    declared_examples: int,
    adjacency: Adjacency,
) -> float:
    """Return the sensitivity of w_E − w_0 after E full-batch gradient steps: EηL/n, or 2EηL/n under replace-one.

    One gradient step on a convex, β-smooth objective moves two points no further apart if η ≤ 2/β (Hardt, Recht,
    Singer, "Train Faster, Generalize Better", ICML 2016, lemma 3.6). One example moves each step by at most ηL/n, or by
    2ηL/n where it is replaced (Wu et al., "Bolt-on Differential Privacy for Scalable Stochastic Gradient Descent-based
    Analytics", SIGMOD 2017).

    The caller must ensure every condition. If one fails, the guarantee can fail by orders of magnitude:
    - each example's loss is convex in all of the weights: softmax regression, not a network with a hidden layer;
    - an example's gradient has a norm of at most L = `lipschitz` at all reachable weights, without clipping (a clipped
      gradient need not be the gradient of any convex function);
    - the loss is β-smooth, with β = `smoothness`: its gradient is Lipschitz with constant β;
    - every step takes all examples, and divides by the declared number n.

    For softmax regression on rows with ‖x‖ ≤ 1, L = √2 and β = ½ without a bias. With a bias, L = 2 and β = 1.

    Raises:
        ValueError: η > 2/β, or a number is out of its range.
    """
    step_size = require_positive("learning_rate", learning_rate)
    max_step_size = 2 / require_positive("smoothness", smoothness)
    if step_size > max_step_size:
        raise ValueError(f"learning_rate: expected at most 2/smoothness = {max_step_size:g}, got {learning_rate!r}")
    gradient_bound = require_positive("lipschitz", lipschitz)
    # Nothing is clipped here, but L bounds each gradient just as a clipping norm would.
    per_step = one_step_sensitivity(learning_rate, gradient_bound, declared_examples, adjacency)
    return require_positive_integer("steps", steps) * per_step


def softmax_sensitivity(learning_rate: float, steps: int, declared_examples: int, adjacency: Adjacency) -> float:
    """Return `output_perturbation_sensitivity` for softmax regression, with an allowance for floating-point error.

    Raises:
        ValueError: η > 2/β, a number is out of range, or there are too many examples for float64 arithmetic.
    """
    if declared_examples > _MAX_EXAMPLES:
        raise ValueError(
            f"examples: expected at most {_MAX_EXAMPLES} for several steps without noise between them, got "
            f'{declared_examples}: set train.local_epochs = 1, or privacy.mechanism = "dp-sgd"'
        )
    exact = output_perturbation_sensitivity(
        learning_rate, SOFTMAX_LIPSCHITZ, SOFTMAX_SMOOTHNESS, steps, declared_examples, adjacency
    )
    return exact * (1 + ROUNDING_ALLOWANCE)
