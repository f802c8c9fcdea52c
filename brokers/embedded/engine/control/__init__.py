"""The control API, through which the console, the CLI and tests inspect and manage a cluster.

Every node serves it on its cluster port (``port``) as newline-delimited JSON (``protocol``), authenticated with the
cluster secret (``auth``). ``api`` declares the commands, ``client`` sends them, and ``server`` is the node's side.
"""
