"""The versions of the cluster format: the messages between nodes, and the data that nodes store (decision 0111).

A cluster uses one version at a time (``MetadataState.format``). It raises the version once all nodes support a
newer one. Until then, each node can be downgraded.
"""

from typing import Final

OLDEST_FORMAT: Final = 16
"""The oldest version that this release supports. It refuses older data directories and peers."""
NEWEST_FORMAT: Final = 16
"""The newest version that this release supports, with which it creates clusters."""
