"""A blocking pika worker, as in RabbitMQ's "Work Queues" tutorial. It retries through a queue with a TTL."""

from __future__ import annotations

import json
import logging
import signal
import sys
import time
from typing import Final

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPError
from pika.spec import Basic

from tests.applications.programs.common import URLS, DependencyError, Job, read_jobs, record, run, submit

RECONNECT_DELAY_S: Final = 1
QUORUM: Final = {"x-queue-type": "quorum"}


class WorkQueue:
    queue = "pika.jobs"
    exchange = ""
    prefetch = 4

    def __init__(self) -> None:
        self._publisher: BlockingChannel | None = None
        self._is_stopping = False

    def declare(self, channel: BlockingChannel) -> None:
        to_retry = {**QUORUM, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "pika.retry"}
        to_jobs = {**QUORUM, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": self.queue}
        channel.queue_declare(self.queue, durable=True, arguments=to_retry)
        channel.queue_declare("pika.retry", durable=True, arguments={**to_jobs, "x-message-ttl": 2000})

    def on_message(
        self, channel: BlockingChannel, method: Basic.Deliver, properties: pika.BasicProperties, body: bytes
    ) -> None:
        try:
            run(json.loads(body))
        except DependencyError:
            channel.basic_reject(method.delivery_tag, requeue=False)
        else:
            channel.basic_ack(method.delivery_tag)

    def main(self) -> None:
        if sys.argv[1:] == ["worker"]:
            self._work()
        else:
            for job in read_jobs():
                submit(job, self._publish)

    def _connect(self) -> BlockingChannel:
        channel = pika.BlockingConnection([pika.URLParameters(url) for url in URLS]).channel()
        channel.confirm_delivery()
        self.declare(channel)
        return channel

    def _publish(self, job: Job) -> None:
        self._publisher = self._publisher or self._connect()
        properties = pika.BasicProperties(
            content_type="application/json", delivery_mode=2, message_id=job["id"]
        )
        try:
            self._publisher.basic_publish(
                self.exchange, self.queue, json.dumps(job), properties, mandatory=True
            )
        except AMQPError as error:
            if not self._publisher.is_open:
                record("disconnected", detail=repr(error))
                self._publisher = None
            raise

    def _stop(self, *_: object) -> None:
        self._is_stopping = True

    def _work(self) -> None:
        signal.signal(signal.SIGTERM, self._stop)
        while not self._is_stopping:
            try:
                self._consume(self._connect())
            except AMQPError as error:
                logging.warning("reconnecting after %r", error)
                time.sleep(RECONNECT_DELAY_S)

    def _consume(self, channel: BlockingChannel) -> None:
        channel.basic_qos(prefetch_count=self.prefetch)
        channel.basic_consume(self.queue, self.on_message)
        record("ready")
        try:
            while not self._is_stopping:
                channel.connection.process_data_events(time_limit=1)
                if not channel.is_open or not channel.consumer_tags:
                    raise AMQPError("the broker closed the channel or canceled the consumer")
        except AMQPError as error:
            record("disconnected", detail=repr(error))
            raise
        finally:
            if channel.connection.is_open:
                channel.connection.close()


if __name__ == "__main__":
    WorkQueue().main()
