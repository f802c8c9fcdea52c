"""Compares the ports and logins that this broker and RabbitMQ offer to other machines, given the same files."""
