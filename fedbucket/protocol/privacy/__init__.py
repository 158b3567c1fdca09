"""The privacy guarantee that follows from a study's settings: sensitivity, noise level and statement.

Every party computes these alike. The code that adds the noise is in `fedbucket.client.privacy`.
"""
