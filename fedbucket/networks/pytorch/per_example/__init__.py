"""Per-example gradients, clipped and summed.

Terms used in this package:

- The *vectorised path* (`clipped_sum`) computes many examples at once under `vmap`. The *general path* (`general_path`)
  computes one example at a time with plain autograd.
- A *slot* is an example's secret position in a sum. An empty slot is marked `PADDING_SLOT`, and holds zeros.
- A *pass* is one forward and backward run of the model.
- An example *counts as 0* if its gradient is replaced by zeros, because it is not finite or the model raised an error.
- A *tap* is a tensor of zeros added to a layer's output. Its gradient δ is the gradient of that output.
- A *trial* runs the model on synthetic values, so that no real example influences a decision.
- A *layout* is an example's nesting, shapes and dtypes, without its values.
- The task's *own weights* are the initial weights that its model() builds. Unlike the global model, they cannot be
  chosen by the parent.
"""
