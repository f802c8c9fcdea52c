"""Alert notifications: routing, the outbox and delivery.

The transaction that writes an alert change also creates one ``Notification`` per matching channel.
``sender.deliver_due`` sends them. The watcher calls it after the commit, and for retries and escalations.
"""
