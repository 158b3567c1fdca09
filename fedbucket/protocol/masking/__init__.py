"""Secure aggregation: the computations that the masking clients and the unmasking parent share.

Client i uploads y_i = x_i + PRG(b_i) + Σ_{i<j} PRG(k_ij) − Σ_{i>j} PRG(k_ij), in integers modulo 2³² or 2⁶⁴. Here x_i
is its update, PRG is a pseudorandom generator, b_i is the secret of its *own mask*, and k_ij is the secret of its *pair
mask* with client j.

A round's *cohort* consists of the clients whose updates are summed. In that sum, the pair masks between the cohort's
members cancel. The members' own masks remain, and so do their pair masks with absent clients. The remaining masks are
reconstructed from secret shares, which the clients reveal for only one cohort per round (Bonawitz et al., "Practical
Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017). A client is called the *dealer* of the shares of
its own secrets. docs/specification/format.md specifies the byte formats.
"""
