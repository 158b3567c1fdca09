"""The first module that the pickled estimators of 0.5.0 to 0.12.0 name. Importing it tells how to convert them."""

from fedbucket.protocol.errors import InvalidDocument

raise InvalidDocument(
    "this estimator was pickled by a version before 0.13.0: convert it once, with "
    "`python -m fedbucket.convert_estimator OLD NEW`. In code, import the public names from `fedbucket`"
)
