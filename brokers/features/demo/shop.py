"""The demo shop's topology and applications. Each application is an ordinary AMQP client in its own thread.

::

    checkout -> orders -> order-service -+-> payments -> payments-worker-1, -2 -> shipping -> warehouse
                                         +-> emails -> mailer -> emails.retry (delayed) -> emails
                                                              -> emails.dead
    deployments -> deployer, which breaks the warehouse for a while

Apart from a bad deployment, the content and the outcome of an order depend only on its number, so
every demo tells the same story.
"""

from __future__ import annotations

import logging
import math
import operator
import random
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from brokers.adapters.amqp.client import AmqpClient, DeliveredMessage
from brokers.domain.errors import ClusterError, TemporarilyUnavailable
from brokers.system import clock
from brokers.text.json_input import load_json

logger = logging.getLogger(__name__)

Connect = Callable[[str], AmqpClient]
"""Opens a connection to the demo's virtual host under the given connection name. Raises ``ClusterError``."""
Handler = Callable[[AmqpClient, DeliveredMessage], bool]
"""Processes one message and returns True to acknowledge it or False to reject it."""

VHOST: Final = "demo"
EXCHANGE: Final = "shop"
RETRY_EXCHANGE: Final = "emails.retry"

ORDERS: Final = "orders"
PAYMENTS: Final = "payments"
SHIPPING: Final = "shipping"
DEAD_SHIPMENTS: Final = "shipping.dead"
DEPLOYMENTS: Final = "deployments"
EMAILS: Final = "emails"
DEAD_EMAILS: Final = "emails.dead"
INVOICES: Final = "invoices"
RECEIPTS: Final = "receipts"

SEEDED_ORDERS: Final = range(4681, 4741)
"""Order numbers that are published at the start, so that no page is empty."""
TEST_CARD: Final = "4111 1111 1111 1111"
FEATURED_ORDER: Final = 4711
"""The order that the first suggested step searches for. Its confirmation email always times out."""
MAX_ORDERS_PER_S: Final = 12
"""Upper bound of the order rate, which varies between 5 and 11 per second."""
RETRY_DELAYS_MS: Final = (2000, 5000)
SMTP_TIMEOUT: Final = "TimeoutError: smtp.example.com did not respond within 30 s"
BAD_RELEASE_DURATION_S: Final = 30
"""Time until a bad release of the warehouse is rolled back."""
SHIPPING_POLICY: Final = {
    "breaker-threshold": 50,
    "breaker-window": 20,
    "breaker-min-deliveries": 10,
    "breaker-backoff": "2000,5000",
    "dead-letter-exchange": "",
    "dead-letter-routing-key": DEAD_SHIPMENTS,
}
"""A circuit breaker that opens within seconds at the demo's low message rate."""
RECEIPTS_POLICY: Final = {"overflow": "reject-publish"}
"""With ``drop-head``, later tasks could push a retried one out, so a retry would be a risk of loss."""

_POLL_INTERVAL_S: Final = 0.5
_RECONNECT_DELAY_S: Final = 1.0
_PREFETCH: Final = 10
_PRODUCTS: Final = (("espresso-beans", 14.5), ("pour-over-kit", 39.0), ("mug", 9.9), ("grinder", 89.0))
_LIMITS: Final = {"x-max-length": 100_000, "x-retention-bytes": 32 << 20}
"""Arguments of every queue. They bound the disk usage of a demo that is left running."""


@dataclass(frozen=True, slots=True)
class _Queue:
    bindings: Mapping[str, str] = field(default_factory=dict)
    """Routing key by exchange name."""
    arguments: Mapping[str, object] = field(default_factory=dict)


QUEUES: Final = {
    ORDERS: _Queue({EXCHANGE: "order.*"}),
    PAYMENTS: _Queue({EXCHANGE: "payment.requested"}),
    SHIPPING: _Queue({EXCHANGE: "payment.captured"}),
    EMAILS: _Queue(
        {EXCHANGE: "email.*", RETRY_EXCHANGE: "email.confirmation"},
        {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": DEAD_EMAILS},
    ),
    DEAD_EMAILS: _Queue(),
    DEAD_SHIPMENTS: _Queue(),
    DEPLOYMENTS: _Queue(),
    RECEIPTS: _Queue(),  # The queue of celery_app.
    # No application uses this queue, so it stays deleted until the user restores it.
    INVOICES: _Queue(),
}


class _Warehouse:
    """Ships every order, except while a bad release is deployed."""

    def __init__(self) -> None:
        self._rollback_at = -math.inf

    def deploy_bad_release(self, client: AmqpClient, message: DeliveredMessage) -> bool:
        self._rollback_at = clock.monotonic() + BAD_RELEASE_DURATION_S
        return True

    def ship(self, client: AmqpClient, message: DeliveredMessage) -> bool:
        return clock.monotonic() >= self._rollback_at


def request_bad_release(client: AmqpClient) -> None:
    """Ask the deployer for a release of the warehouse that rejects every message. Raises ``ClusterError``."""
    client.enable_confirms()
    client.publish_json("", DEPLOYMENTS, {"service": "warehouse", "release": "2.4.0"})
    _wait_for_confirms(client)


def set_up(client: AmqpClient) -> None:
    """Declare the topology and publish the initial orders and invoices. Raises ``ClusterError``."""
    client.enable_confirms()
    declare(client, *QUEUES)
    for number in SEEDED_ORDERS:
        order = _order(number)
        client.publish_json(EXCHANGE, "order.created", order)
        invoice = {"invoice": f"INV-{number}", "order": number, "total": order["total"], "currency": "EUR"}
        client.publish_json("", INVOICES, invoice)
    _wait_for_confirms(client)


@contextmanager
def running(connect: Connect, first_order: int = SEEDED_ORDERS.stop) -> Iterator[None]:
    """Run the shop's applications for the duration of the ``with`` block. They reconnect after any failure."""
    stop = threading.Event()
    warehouse = _Warehouse()

    def consumer(queue: str, handle: Handler, work_s: float) -> Callable[[AmqpClient], None]:
        return partial(_consume, queue, handle, work_s, stop)

    applications = {
        "checkout": partial(_check_out, iter(range(first_order, 2**63)), stop),
        "order-service": consumer(ORDERS, _process_order, 0.005),
        # Together the workers handle about 4 payments per second, half of what arrives. The diagnosis names the
        # second one as stuck, because it is far slower than the first.
        "payments-worker-1": consumer(PAYMENTS, _capture_payment, 0.25),
        "payments-worker-2": consumer(PAYMENTS, _capture_payment, 55.0),
        "mailer": consumer(EMAILS, _send_email, 0.005),
        "warehouse": consumer(SHIPPING, warehouse.ship, 0.05),
        "deployer": consumer(DEPLOYMENTS, warehouse.deploy_bad_release, 0.0),
    }
    threads = [
        threading.Thread(target=_run, args=(name, application, connect, stop), name=name, daemon=True)
        for name, application in applications.items()
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def _run(
    name: str, application: Callable[[AmqpClient], None], connect: Connect, stop: threading.Event
) -> None:
    last_error = ""
    while not stop.is_set():
        try:
            with closing(connect(name)) as client:
                client.enable_confirms()
                application(client)
        except ClusterError as error:
            # An outage would otherwise log the same line every second.
            if str(error) != last_error:
                last_error = str(error)
                logger.info("demo application %s will reconnect: %s", name, error)
            stop.wait(_RECONNECT_DELAY_S)


def _check_out(numbers: Iterator[int], stop: threading.Event, client: AmqpClient) -> None:
    while True:
        now = clock.monotonic()
        orders_per_s = 8 + 2 * math.sin(now / 17) + math.sin(now / 4)
        if stop.wait(1 / orders_per_s):
            return
        client.publish_json(EXCHANGE, "order.created", _order(next(numbers)))
        _wait_for_confirms(client)


def _consume(queue: str, handle: Handler, work_s: float, stop: threading.Event, client: AmqpClient) -> None:
    declare(client, queue)
    client.consume(queue, _PREFETCH)
    while not stop.is_set():
        message = client.next(_POLL_INTERVAL_S)
        if message is None:
            client.send_heartbeat()
            continue
        if stop.wait(work_s):
            return
        try:
            is_processed = handle(client, message)
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            # Users can publish anything to these queues from the console.
            logger.info(
                "demo queue %s rejects a message that it cannot parse: %s", queue, type(error).__name__
            )
            is_processed = False
        _wait_for_confirms(client)
        if is_processed:
            client.ack([message.tag])
        else:
            client.reject(message.tag)


def _process_order(client: AmqpClient, message: DeliveredMessage) -> bool:
    order = load_json(message.body)
    number = order["order"]
    payment = {"order": number, "amount": order["total"], "currency": "EUR", "card": TEST_CARD}
    email = {"order": number, "to": f"{order['customer']}@example.com", "template": "order-confirmation"}
    client.publish_json(EXCHANGE, "payment.requested", payment)
    client.publish_json(EXCHANGE, "email.confirmation", email)
    return True


def _capture_payment(client: AmqpClient, message: DeliveredMessage) -> bool:
    client.publish_json(EXCHANGE, "payment.captured", load_json(message.body))
    return True


def _send_email(client: AmqpClient, message: DeliveredMessage) -> bool:
    """Send an email. After a failure, schedule a retry that records the exception, or reject the last attempt."""
    email = load_json(message.body)
    headers = message.headers
    error = _email_error(operator.index(email["order"]))
    # The mail server has recovered by the time an operator redrives a message. The other errors are permanent.
    if not error or (error == SMTP_TIMEOUT and "x-redriven-from" in headers):
        return True
    retries = headers.get("x-retries", 0)
    if not isinstance(retries, int) or retries not in range(len(RETRY_DELAYS_MS)):
        return False
    retry_headers = {"x-exception": error, "x-retries": retries + 1, "x-delay": RETRY_DELAYS_MS[retries]}
    client.publish_json(RETRY_EXCHANGE, "email.confirmation", email, retry_headers)
    return True


def _email_error(order: int) -> str:
    """Return the exception that the confirmation email of ``order`` raises, or an empty string if it succeeds."""
    if order % 10 == FEATURED_ORDER % 10:
        return SMTP_TIMEOUT
    if order % 29 == 0:
        return "SMTPRecipientsRefused: 550 mailbox does not exist"
    if order % 47 == 0:
        return "KeyError: 'first_name' in template order-confirmation"
    return ""


def _order(number: int) -> dict[str, Any]:
    generator = random.Random(number)  # noqa: S311  sample data
    product, price = generator.choice(_PRODUCTS)
    quantity = generator.randint(1, 3)
    return {
        "order": number,
        "customer": f"c-{generator.randint(100, 999)}",
        "items": [{"product": product, "quantity": quantity, "price": price}],
        "total": round(price * quantity, 2),
    }


def declare(client: AmqpClient, *queues: str) -> None:
    client.declare_exchange(EXCHANGE, "topic", {})
    client.declare_exchange(RETRY_EXCHANGE, "x-delayed-message", {"x-delayed-type": "topic"})
    for name in queues:
        client.declare(name, {**_LIMITS, **QUEUES[name].arguments})
        for exchange, routing_key in QUEUES[name].bindings.items():
            client.bind(name, exchange, routing_key)


def _wait_for_confirms(client: AmqpClient) -> None:
    """Wait for all publisher confirms. Raises ``TemporarilyUnavailable`` for a nack or a returned message."""
    failures = sorted(set(client.wait_for_confirms().values()) - {"confirmed"})
    if failures:
        raise TemporarilyUnavailable(f"a demo message was not confirmed: {', '.join(failures)}")
