"""The control API, through which the console, the CLI and tests inspect and manage a cluster.

Every node serves it on its cluster port (``port``) as newline-delimited JSON (``protocol``), authenticated with the
cluster secret (``auth``). ``server`` is the node's side. Clients call ``ControlClient.call(method, params)``.

Conventions
-----------

- ``?`` marks an optional parameter, and a value in parentheses is its default. ``vhost`` defaults to ``/``.
- Times are Unix seconds unless marked as ms. Sizes are in bytes, and rates are per second.
- A *position* is the sequence number of a message in its queue. A *group* is the ID of a queue's Raft group.
- Capitalized types are defined in ``rows``, ``definition_rows``, ``message_rows`` and ``overview_rows``.
- ``silent`` lists the nodes that did not respond, and whose data is therefore missing from a result.
- ``actor`` (``{user, peer}``) marks a call as a broker user's change through the HTTP API. If it succeeds, it is
  recorded for ``client_acts`` (``management/api_changes.py``).
- A method without a documented result returns ``{}``.
- Common errors are ``bad-params``, ``not-found``, ``conflict`` (with RabbitMQ's text) and ``no-quorum``.
- Listings omit the virtual host ``amq.console``, and calls that address it are rejected
  (``node/cluster/internal_vhost.py``).

Damaged disks
-------------

The types are defined in ``damage_rows``.

``start_disk_scan {}``
    Start the background verification of the called node's log, unless it is running.

``damage_report {}`` -> ``{queues: [QueueDamage]}``
    List the called node's replicas that need a record without an intact copy.

``salvage_queue {vhost?, name, kind?, dry_run? (false), force? (false)}`` -> ``SalvageResult``
    Rebuild a fenced queue from its intact messages. ``force`` proceeds although a minority of the replicas is
    unreachable. Without a reachable majority, the call fails with ``conflict``, also with ``force``.

Nodes call ``entry_copies``, ``salvage_plan`` and ``salvage_replica`` on each other.

Cluster status
--------------

``ping {}`` -> ``{node, version}``

``cluster_info {}`` -> ``{id, name, nodes}``
    ``nodes`` maps each node's name to whether the called node can reach it.

``snapshot {queues? (true)}``
    Return the status of the cluster. If ``queues`` is false, the list of queues is empty::

        {"version": 1, "cluster": {"id", "name"}, "answered_by": "node1",
         "metadata": {"leader": name | null, "term", "voters": [names],
                      "state": "running" | "electing" | "no-quorum"},
         "nodes": [Node],
         "queues": [Queue, with "rates": {"publish", ...} and "last_failover": {"from", "to", ...} | null]}

``queue {vhost?, name}``
    Return one item of the snapshot's ``queues``.

``queue_at_leader {vhost?, name}``
    Like ``queue``, with the leader's current counts. Fails with ``no-quorum`` if there is no leader.

``pause_queue {vhost?, name, by?, reason?, duration?, until?, resume_rate?}``
    Stop deliveries indefinitely, for ``duration`` seconds, or until the Unix time ``until``. Like the next two
    methods, it returns the queue once the change is committed. ``restore_pause`` also waits for a leader.

``resume_queue {vhost?, name, rate?, duration?}``
    ``rate`` applies until no message is ready, or at most for ``duration`` seconds. Fails with ``conflict`` if a
    policy pauses the queue.

``reset_breaker {vhost?, name}``

``overview {}``
    Return the snapshot without ``queues``, plus ``exchanges`` (their number by virtual host), and the called
    node's ``default_queue_type`` and ``local`` (its ``NodeDetails``). It does not wait for other nodes.

``node_details {}`` -> ``[NodeDetails]``

``traffic {}`` -> ``[Traffic]``
    Return the client counters of each reachable node.

``sync_queues {}`` -> ``{sequence}``
    A watcher of the called node knows of all queue creations and deletions once it has received ``sequence``.

``client.watch`` yields a snapshot with ``"full": true``, and then coalesced changes::

    {"nodes": [Node], "queues": [Queue], "metadata": {...}, "sequence": n,
     "removed": {"queues": [[vhost, name]], "nodes": [names]}}

Each item replaces the one with the same key (a node's ``id``; a queue's ``vhost`` and ``name``). If the watched
node is lost, it yields ``{"disconnected": reason}``, connects to another node, and starts with a snapshot again.
With the parameter ``periodic``, nodes do not refresh changed queues early for this watcher.

Users, permissions, virtual hosts and policies
----------------------------------------------

A change is in effect on all nodes when the call returns. A negative limit means no limit, and limits that are
not mentioned stay unchanged.

``list_users {}`` -> ``[User]``

``set_user {name, password?, password_hash?, tags?, limits?}`` -> ``{created}``
    Omitted fields stay unchanged. A new password closes the user's connections.

``set_user_limits {user, limits}``
    The limits are ``max-connections`` and ``max-channels``.

``delete_user {name}``, ``delete_vhost {name}``
    Also close the affected connections.

``list_permissions {user?, vhost?}`` -> ``[Permission]``

``set_permissions Permission`` -> ``{created}``, ``delete_permissions {user, vhost}`` -> ``{existed}``

``list_topic_permissions {user?, vhost?}`` -> ``[TopicPermission]``

``set_topic_permissions TopicPermission`` -> ``{created}``

``delete_topic_permissions {user, vhost, exchange?}`` -> ``{existed}``
    ``created`` and ``existed`` refer to the user's topic permissions in the virtual host, on any exchange.

``list_vhosts {}`` -> ``[VHost]``

``set_vhost {name, description?, tags?, default_queue_type?}`` -> ``{created}``
    An omitted ``default_queue_type`` stays unchanged. An empty one selects the node's default, which
    ``list_vhosts`` then reports.

``set_vhost_limits {vhost, limits}``
    The limits are ``max-connections`` and ``max-queues``. Null removes a limit.

``set_deletion_protection {vhost?, on? (true)}``
    While it is on, ``delete_vhost`` fails with ``conflict``.

``set_global_parameter {name, value}`` -> ``{created}``, ``delete_global_parameter {name}``
    ``value`` is any JSON value. The parameter ``cluster_name`` replaces the configured name of the cluster.

``set_tracing {vhost?, on? (true)}``
    Turn the firehose tracer (``amq.rabbitmq.trace``) on or off.

``policies {vhost?}`` -> ``[Policy]``
    Includes operator policies. Without ``vhost``, list those of all virtual hosts.

``set_policy {vhost?, name, pattern, definition, apply_to? (all), priority? (0)}`` -> ``{created}``

``delete_policy {vhost?, name}``
    ``set_operator_policy`` and ``delete_operator_policy`` take the same parameters.

``queue_settings {vhost?, name}`` -> ``{candidates, operator_candidates, settings}``
    Return the policies that match a queue (``[PolicyCandidate]``) and its effective settings (``[Setting]``).

Queues, exchanges and bindings
------------------------------

With ``actor`` (``{user, peer}``), a change needs that user's permissions, as over AMQP. The text of an error
then starts with the name of the AMQP reply code. An actor with ``is_tool`` is a command line tool that holds the
cluster secret. It is not a broker user, and needs no permissions.

``declare_queue {vhost?, name, durable? (true), auto_delete?, arguments?}`` -> ``{name}``

``delete_queue {vhost?, name, if_unused?, if_empty?}``, ``purge_queue {vhost?, name}`` -> ``{messages}``

``declare_exchange {vhost?, name, type? (direct), durable? (true), auto_delete?, internal?, arguments?}``

``delete_exchange {vhost?, name, if_unused?}``

``bind Binding``, ``unbind Binding``

``exchange {vhost?, name}`` -> ``Exchange``

``find_exchanges {query}`` -> ``{rows: [Exchange], total}``

``find_bindings {vhost?, query, source?, kind?, destination?}`` -> ``{rows: [Binding], total}``
    ``kind`` (``queue`` or ``exchange``) requires ``destination``.

``list_exchanges {vhost?, name?}``, ``list_bindings {vhost?, source?, kind?, destination?}``
    Return all matches as a list, including the default exchange and its implicit bindings. Without ``vhost``, list
    those of all virtual hosts. An exchange has its declared fields and ``policy``.

``check_vhost {vhost?}``
    Succeed if the node's topology is current and contains the virtual host.

``trace {vhost?, exchange?, routing_key?, headers?}`` -> ``RoutingResult``
    Route a message without publishing it.

Messages
--------

A *selection* is ``{from?, until?, positions?, groups?, search?}``: a range of positions, single positions, IDs of
dead-letter causes, and a search expression. A result's ``next`` is the position from which to continue.

``publish {vhost?, exchange?, routing_key?, payload, payload_encoding?, properties?}`` -> ``{routed, queues}``
    Return when all queues have committed the message. The encoding is ``string`` or ``base64``.
    With ``actor``, publish as that user under all rules for AMQP clients, and return only ``routed``. That fails
    with ``unavailable`` during a resource alarm.

``get_messages {actor, vhost?, name, count, outcome, max_bytes?}`` -> ``{messages, data}``
    Fetch up to ``count`` messages as the user of ``actor``, and then ``ack``, ``requeue`` or ``reject`` them. A
    message is ``{exchange, routing_key, redelivered, message_count, header_bytes, body_bytes}``. The binary
    ``data`` has the content header and the truncated body of each message in turn.

``browse {vhost?, name, selection, count? (50), max_bytes?}`` -> ``{messages: [Message], next, end}``
    List the messages in a queue without consuming them. ``next`` is null at the end.

``browse_count {vhost?, name, selection}`` -> ``{count, bytes, next}``

``message_groups {vhost?, name}`` -> ``{header, examined, is_complete, ungrouped, largest, blocked}``
    List the largest and the blocked message groups as ``{name, messages, position, state, age, requeues}``. Names
    are message data. Unless ``is_complete``, the counts cover only the first ``examined`` messages.

``history {vhost?, name, first? | at? (ms), before?, count? (50), max_bytes? (256), outcome?, consumer?}``
    List retained messages, including acked ones, as ``{oldest, end, first, next, complete, messages}``. The
    positions [first, next) were searched. ``consumer`` is a substring of a consumer's identity.

``message {vhost?, name, position, max_bytes? (65536)}`` -> ``Message``
    Fails with ``not-found`` if the message is no longer retained.

``body {vhost?, name, position, from?, max_bytes?}`` -> ``{data, bytes}``
    Return a chunk of a body in base64, and the size of the whole body.

``timeline {vhost?, name}`` -> ``{buckets: [TimelineBucket]}``

``waiting {vhost?, name}`` -> ``{messages, bytes, end, next, last}``
    Count the messages in a delayed exchange. ``next`` and ``last`` are the first and the last due time, or null.
    ``browse`` lists the messages if ``kind`` is ``delayed``.

``release_delayed {vhost?, name, selection, discard?}`` -> ``{next, done, left}``
    Release delayed messages now, or discard them. ``left`` counts those that are still in the exchange.

Live tails
----------

``tail {id, vhost?, kind, name, search?}`` -> ``TailBatch`` (see ``tail_rows``)
    Return a sample of the messages that passed the ``queue`` or ``exchange`` (``kind``) on any node since the last
    call with this ``id``. The first call starts the tail, and it ends if there is no call for ten seconds.

``tail_stop {id}``
    ``tail_node`` and ``tail_stop_node`` do the same as these two methods on the called node only.

``tails {}`` -> ``[{vhost, kind, name}]``
    List the tails that are running on the called node.

Replay
------

``replay_plan {vhost?, name, first?, end?, since? (ms), until? (ms), match_key?, match_headers?, from?, ...}``
    Count the messages to replay, as ``{oldest, first, end, count, bytes, messages, counted_to, summary}``. The
    call has a time limit: repeat it with ``from`` until ``counted_to`` equals ``end``. ``preview`` is the number
    of messages to return, ``inspect`` reads every message even without a filter, and ``to_...`` is validated.

``replay_start {vhost?, name, id, first, end, match_...?, rate?, to_vhost?, to_queue | to_exchange, ...}``
    Return a ``Replay``. ``to_routing_key`` is optional. The job stops if it is not polled for a minute.

``replay_status {id, node}``, ``replay_cancel {id, node}`` -> ``Replay``
    Fail with ``not-found`` if the job's node has restarted, or ``unavailable`` if it is unreachable.

``replay_hold {group, owner, first, seconds}``
    Between nodes: retain the messages from ``first`` on in this node's replica, for at most 120 seconds.

Dead letters
------------

``dead_letter_queues {}`` -> ``{queues: [DeadLetterQueue], silent}``

``dead_letter_groups {vhost?, name}``
    Return ``{groups: [DeadLetterGroup], group_count, counted, messages, end, over_time: [Bucket]}``.

``redrive {vhost?, name, selection, run, exchange?, routing_key?, to_queue?, may_be_duplicate?, edit?, watch?}``
    Redrive one batch. ``run`` is the ID of the operation; a call with the same ``run`` and ``from`` returns the
    same batch. ``may_be_duplicate`` marks the messages as possible duplicates. The result has:

    - ``next``, and ``done``: the number of messages redriven.
    - ``kept``: the number of skipped messages by reason. ``kept_codes``: see ``text_codes``.
    - ``originals``: the messages before ``edit`` was applied.
    - ``reached``: other dead-letter queues in which the messages may end up.
    - ``returned`` and ``watched``: as in ``count_returned``, counted from the position ``watch``.

``discard {vhost?, name, selection, run}``
    Delete one batch. The result is like that of ``redrive``.

``count_returned {vhost?, name, run, from | since (ms)}`` -> ``{returned, watched}``
    Count the redriven messages that were dead-lettered again, up to the position ``watched``.

Clients
-------

``list_connections``, ``list_channels``, ``list_consumers`` -> ``{rows, total, silent}``
    The parameters are the fields of ``listing.Query``.

``client_details {kind, vhost?, user?, address?, id?, queue?, after?}`` -> ``{rows, next, silent}``
    List all ``connections``, ``channels`` or ``consumers`` with the fields that the management API needs (see
    ``management/client_details.py``). Repeat the call with ``next`` as ``after`` until ``next`` is empty.

``client {id}`` -> ``{connection, channels, consumers}``

``close_connection {id, reason?}``
    Close a connection with reply code 320 and the reason.

``client_acts {since}`` -> ``{rows: [ClientAction]}``
    Return the recent actions of clients on queues, and the calls that had an ``actor``.

Nodes and replicas
------------------

``node_usage {node}`` -> ``NodeUsage``

``node_log {node, level?, search?, before?, count?}`` -> ``NodeLog``
    Read the log through any node of that node's machine (``local_node_log``), or else from the machine's report.

``report_node_exit {node, log: NodeLog}``
    Keep the end of a node's log in memory until that node is back. Its supervisor calls this.

``drain {node, close_clients?}``, ``undrain {node}``, ``drain_status {node}`` -> ``DrainStatus``

``transfer_leadership {vhost?, name, target, if_caught_up?}`` -> ``{from, to, unavailable_ms, term}``
    If ``target`` is null, the leader chooses one. ``if_caught_up`` rejects a target that lags. Fails with
    ``conflict`` if the target is not a voter, is drained or is already the leader,
    and may fail with ``timeout``.

``balance {}`` -> ``Balance``

``rebalance {max_moves? (50)}`` -> ``{moves}``
    Transfer at most ``max_moves`` leaderships, and return the transfers. Repeat until there are none.

``set_automatic_balance {on}``

``add_replica {vhost?, name, node, idempotent?}``, ``remove_replica {vhost?, name, node, idempotent?}``
    With ``idempotent``, succeed if the replica is already added or removed.

``remove_node {node}``
    Must be called on another node. It is rejected while the node has replicas.

``discover {}`` -> ``{member}`` or ``{empty}``
    The called machine's state for cluster formation (``control.discovery``). The join secret permits it.

``reload_members {}``
    Reload ``cluster.json``.

``announce_host {id, host}``
    Report the host of the node with that ID. The called node verifies it in the background (``Locator``).

``prepare_stop {transfer?}`` -> ``{pending}``
    The called node reports ``stop_requested_at`` for a few seconds. With ``transfer``, it also starts leadership
    transfers. Repeat until none are ``pending``.

``linked_hosts {}`` -> ``{hosts}``
    Return the hosts of the nodes that the called node has a link to, by node ID.

``shutdown {}``
    The called node transfers its leaderships and exits with status 0.

``console_host {}`` -> ``{host}``
    Return the address of the machine that runs the console, or "" until ``set_console_host {host, token?}`` is
    called. From then on, any call with a ``console_token`` other than ``token`` fails with ``fenced``.

Backups
-------

See docs/backups.md. ``queues`` is a list of ``[vhost, name]``, or ``[vhost, exchange, "delayed"]`` for a delayed
exchange (other calls then set ``kind`` to ``delayed``). ``data`` is binary; see ``core/messages/blocks.py``.

``definitions {}`` -> ``{cluster, definitions}``

``list_definitions {sections}`` -> ``{section: [item]}``
    Unlike ``definitions``, include transient queues and exchanges, and all global parameters.

``import_definitions {definitions, overwrite?}`` -> ``{created, kept, conflicts, rejected}``
    ``overwrite`` replaces existing items other than queues, exchanges and bindings, as RabbitMQ does.
    ``created`` and ``kept`` count the created and the existing items by section. ``conflicts`` are error messages,
    and ``rejected`` is ``[[section, index, reason]]``.

``backup_delayed {}`` -> ``{delayed: [{vhost, name, group, leader, replicas}]}``

``backup_open {queues}`` -> ``{queues: [{group, runs, next, messages, bytes}]}``
    Call it on a node that has replicas. ``runs`` are the position ranges of the messages, ``[first, end, ...]``.

``backup_end {queues}`` -> ``{queues: [{group, end}]}``
    Call it on the node that leads the queues.

``backup_hold {queues, positions}``
    Keep the messages from ``positions`` on readable for two minutes.

``backup_read {vhost?, name, kind?, group, runs, skip?, max_bytes?}`` -> ``{data, done, at, skip, gone}``
    ``at`` and ``skip`` are the cursor for the next call. ``gone`` counts messages that are no longer retained.

``backup_write {vhost?, name, kind?, origin, serial, data, mark?}`` -> ``{written, refused}``
    Restore a batch on the leader, and wait for the commit. Each ``serial`` of the restore ``origin`` is applied
    only once.
"""
