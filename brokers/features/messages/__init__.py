"""Browsing, publishing, exporting and replaying messages.

A message's *position* is its sequence number in a queue, like an offset in a RabbitMQ stream. A queue's *history*
retains messages after consumers have settled them. A *replay* republishes messages from the history. A *trace*
lists the events of one message, such as deliveries, and ends in its *outcome*, such as acked.
"""
