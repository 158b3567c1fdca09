"""The last module that the fork server of `pool.py` imports. It exempts all earlier imports from garbage collection.

The workers are forks that share memory pages until they write to them. A garbage collection in a worker would write to
the imported objects, and so force a private copy of those pages.
"""

import gc

gc.freeze()
