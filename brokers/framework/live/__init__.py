"""The current state of each cluster, cached in each web process, and the pages that update live from it.

A watcher thread applies the cluster's changes to a ``State``. The live hub (``monitoring.websockets``) then
renders the affected partial templates of each open ``Page`` again, and sends them to browsers over a WebSocket.
The activity feed consists of the operations, events and alerts in the database. A scope is the set of queues
that a user may see.
"""
