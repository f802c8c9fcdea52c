"""Dead letters: browsing them by cause, redriving and discarding them.

A *group* holds the dead letters that have the same *cause*: reason, source queue, routing key, exception header and
body structure. A *redrive* republishes dead letters and removes them from their queue. A message's *position* is
its sequence number in the queue. A *run* is one execution of a redrive or discard, including its retries. Its
*cursor* is the progress that is saved with the operation, so that another worker can resume it.
"""
