"""What the process does that workers are forked from: it imports their code, and hides that from the collector.

The collector would look through all of torch many times during the import, and once more at the end.
"""

import gc
from importlib import import_module

gc.disable()
try:
    import_module("fedbucket.local.workers")
    import_module("numpy.random")  # NumPy imports it at its first use, which would be in each worker
finally:
    gc.freeze()
    gc.enable()
