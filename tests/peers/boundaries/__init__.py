"""The timeouts and limits of this broker and of RabbitMQ, with probes that measure them on both."""
