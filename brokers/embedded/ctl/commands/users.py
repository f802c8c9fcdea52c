"""Users, their permissions and their limits."""

from __future__ import annotations

import os
import sys
from dataclasses import asdict
from typing import Final

from brokers.embedded.ctl.errors import ExitCode, failure, invalid_arguments
from brokers.embedded.ctl.invocation import Invocation, parse_json_object
from brokers.embedded.ctl.output import Message, Table, to_json
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.config import LOOPBACK
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.definition_rows import User
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata import passwords
from brokers.embedded.engine.core.metadata.topology import Permission, TopicPermission

NO_LIMIT: Final = -1
_PATTERNS: Final = ("configure", "write", "read")
_TOPIC_FIELDS: Final = ("exchange", "write", "read")


def _require_user(cli: Invocation, name: str) -> User:
    if (user := cli.find_user(name)) is None:
        raise failure(ExitCode.NO_USER, f'User "{name}" does not exist')
    return user


def _require_user_and_vhost(cli: Invocation, name: str) -> None:
    if cli.find_user(name) is None:
        raise failure(ExitCode.NO_USER, f"User {name} does not exist")
    if cli.find_vhost(cli.vhost) is None:
        raise failure(ExitCode.UNAVAILABLE, f"Virtual host {cli.vhost} does not exist")


def _read_password(cli: Invocation, missing_code: ExitCode = ExitCode.SOFTWARE, index: int = 1) -> str:
    """Return the argument at ``index``, or else the first line of standard input."""
    if len(cli.arguments) > index:
        return cli.arguments[index]
    if sys.stdin.isatty():
        from getpass import getpass  # Imported on demand, to keep the start time low.

        password = getpass("Password: ")
    else:
        password = sys.stdin.readline().strip()
    if not password:
        raise failure(missing_code, "Password is not provided via argument or stdin")
    return password


def _set_password(name: str, password: str) -> api.SetUser:
    # An empty password disables password logins.
    return api.SetUser(name, password) if password else api.SetUser(name, password_hash="")


@commands.add("list_users")
def list_users(cli: Invocation) -> Table:
    """List the users and their tags."""
    cli.announce("Listing users ...")
    return Table(
        ("user", "tags"), [{"user": user.name, "tags": list(user.tags)} for user in cli.call(api.ListUsers())]
    )


@commands.add("add_user", "<username> [<password>] [--pre-hashed-password]")
def add_user(cli: Invocation) -> Message:
    """Create a user. Without a password argument, read it from standard input."""
    name = cli.arguments[0]
    cli.announce(f'Adding user "{name}" ...')
    password = _read_password(cli, ExitCode.DATA_ERROR)
    if cli.find_user(name) is not None:
        document = {"result": "error", "node": cli.node_name, "message": f"User {name} already exists"}
        raise failure(ExitCode.SOFTWARE, f'User "{name}" already exists', document)
    if "pre-hashed-password" in cli.options:
        cli.change(api.SetUser(name=name, password_hash=f"rabbit_password_hashing_sha256${password}"))
    else:
        cli.change(_set_password(name, password))
    text = (
        "Done. Don't forget to grant the user permissions to some virtual hosts! "
        "See 'rabbitmqctl help set_permissions' to learn more."
    )
    return Message(None if cli.is_quiet else text, {"status": "ok", "node": cli.node_name, "message": text})


@commands.add("delete_user", "<username>")
def delete_user(cli: Invocation) -> None:
    """Delete a user, if it exists, and close its connections."""
    name = cli.arguments[0]
    cli.announce(f'Deleting user "{name}" ...')
    if cli.find_user(name) is not None:
        cli.change(api.DeleteUser(name=name))


@commands.add("change_password", "<username> [<password>]")
def change_password(cli: Invocation) -> None:
    """Change a user's password."""
    name = cli.arguments[0]
    cli.announce(f'Changing password for user "{name}" ...')
    password = _read_password(cli)
    _require_user(cli, name)
    cli.change(_set_password(name, password))


@commands.add("hash_password", "[<password>]")
def hash_password(cli: Invocation) -> Message:
    """Print a salted SHA-256 hash for a definitions file or for add_user. It needs no running node."""
    password = _read_password(cli, ExitCode.DATA_ERROR, index=0)
    if not password:
        raise invalid_arguments("the password must not be empty", ExitCode.DATA_ERROR)
    # Scripts take the second line. Unlike RabbitMQ's, the first does not reveal the password.
    cli.announce("Will hash password")
    stored = passwords.hash_password(password, os.urandom(passwords.SALT_BYTES), passwords.SHA256)
    return Message(stored.partition("$")[2])


@commands.add("clear_password", "<username>")
def clear_password(cli: Invocation) -> None:
    """Disable password logins for a user."""
    name = cli.arguments[0]
    cli.announce(f'Clearing password for user "{name}" ...')
    _require_user(cli, name)
    cli.change(api.SetUser(name=name, password_hash=""))


@commands.add("authenticate_user", "<username> [<password>]")
def authenticate_user(cli: Invocation) -> Message:
    """Fail unless the password is correct."""
    name = cli.arguments[0]
    cli.announce(f'Authenticating user "{name}" ...')
    try:
        cli.call(api.Authenticate(user=name, password=_read_password(cli), host=LOOPBACK, port=0))
    except ControlError as error:
        if error.code != protocol.ACCESS_REFUSED:
            raise
        reason = f"Error: failed to authenticate user \"{name}\"\nuser '{name}' - invalid credentials"
        raise failure(ExitCode.DATA_ERROR, reason) from error
    return Message("Success")


@commands.add("set_user_tags", "<username> [<tag> ...]")
def set_user_tags(cli: Invocation) -> None:
    """Replace a user's tags."""
    name, *tags = cli.arguments
    cli.announce(f'Setting tags for user "{name}" to [{", ".join(tags)}] ...')
    _require_user(cli, name)
    cli.change(api.SetUser(name=name, tags=[tag for tag in tags if tag]))


@commands.add("list_permissions", "[--vhost <vhost>]")
def list_permissions(cli: Invocation) -> Table:
    """List the permissions in a virtual host."""
    cli.announce(f'Listing permissions for vhost "{cli.vhost}" ...')
    cli.require_vhost()
    return Table(("user", *_PATTERNS), map(asdict, cli.call(api.ListPermissions(vhost=cli.vhost))))


@commands.add("list_user_permissions", "<username>")
def list_user_permissions(cli: Invocation) -> Table:
    """List a user's permissions in all virtual hosts."""
    name = cli.arguments[0]
    cli.announce(f'Listing permissions for user "{name}" ...')
    _require_user(cli, name)
    return Table(("vhost", *_PATTERNS), map(asdict, cli.call(api.ListPermissions(user=name))))


@commands.add("set_permissions", "[--vhost <vhost>] <username> <conf> <write> <read>")
def set_permissions(cli: Invocation) -> None:
    """Set a user's permissions in a virtual host."""
    name, configure, write, read = cli.arguments
    cli.announce(f'Setting permissions for user "{name}" in vhost "{cli.vhost}" ...')
    _require_user_and_vhost(cli, name)
    cli.change(api.SetPermissions(Permission(configure, write, read), name, cli.vhost))


@commands.add("set_permissions_globally", "<username> <conf> <write> <read>")
def set_permissions_globally(cli: Invocation) -> None:
    """Set a user's permissions in all existing virtual hosts."""
    name, configure, write, read = cli.arguments
    cli.announce(f'Setting permissions for user "{name}" in all virtual hosts ...')
    _require_user(cli, name)
    for vhost in cli.call(api.ListVhosts()):
        cli.change(api.SetPermissions(Permission(configure, write, read), name, vhost.name))


@commands.add("clear_permissions", "[--vhost <vhost>] <username>")
def clear_permissions(cli: Invocation) -> None:
    """Revoke a user's access to a virtual host."""
    name = cli.arguments[0]
    cli.announce(f'Clearing permissions for user "{name}" in vhost "{cli.vhost}" ...')
    _require_user_and_vhost(cli, name)
    if cli.call(api.ListPermissions(user=name, vhost=cli.vhost)):
        cli.change(api.DeletePermissions(user=name, vhost=cli.vhost))


@commands.add("list_topic_permissions", "[--vhost <vhost>]")
def list_topic_permissions(cli: Invocation) -> Table:
    """List the topic permissions in a virtual host."""
    cli.announce(f'Listing topic permissions for vhost "{cli.vhost}" ...')
    cli.require_vhost()
    return Table(("user", *_TOPIC_FIELDS), map(asdict, cli.call(api.ListTopicPermissions(vhost=cli.vhost))))


@commands.add("list_user_topic_permissions", "<username>")
def list_user_topic_permissions(cli: Invocation) -> Table:
    """List a user's topic permissions in all virtual hosts."""
    name = cli.arguments[0]
    cli.announce(f'Listing topic permissions for user "{name}" ...')
    _require_user(cli, name)
    return Table(("vhost", *_TOPIC_FIELDS), map(asdict, cli.call(api.ListTopicPermissions(user=name))))


@commands.add("set_topic_permissions", "[--vhost <vhost>] <username> <exchange> <write> <read>")
def set_topic_permissions(cli: Invocation) -> None:
    """Set a user's permissions on a topic exchange."""
    name, exchange, write, read = cli.arguments
    cli.announce(f'Setting topic permissions on "{exchange}" for user "{name}" in vhost "{cli.vhost}" ...')
    _require_user_and_vhost(cli, name)
    cli.change(api.SetTopicPermissions(TopicPermission(write, read), name, cli.vhost, exchange))


@commands.add("clear_topic_permissions", "[--vhost <vhost>] <username> [<exchange>]")
def clear_topic_permissions(cli: Invocation) -> None:
    """Remove a user's topic permissions for one exchange or for all."""
    name = cli.arguments[0]
    exchange = (*cli.arguments, None)[1]
    scope = "" if exchange is None else f' on "{exchange}"'
    cli.announce(f'Clearing topic permissions{scope} for user "{name}" in vhost "{cli.vhost}" ...')
    _require_user_and_vhost(cli, name)
    permissions = cli.call(api.ListTopicPermissions(user=name, vhost=cli.vhost))
    if any(exchange in (None, permission.exchange) for permission in permissions):
        cli.change(api.DeleteTopicPermissions(user=name, vhost=cli.vhost, exchange=exchange))


@commands.add("list_user_limits", "[--user <username>] [--global]")
def list_user_limits(cli: Invocation) -> Table | Message:
    """List the limits of one user or of all users."""
    if "global" in cli.options:
        cli.announce("Listing limits for all users ...")
        users = [user for user in cli.call(api.ListUsers()) if user.limits]
        return Table(
            ("user", "limits"), [{"user": user.name, "limits": to_json(user.limits)} for user in users]
        )
    if "user" not in cli.options:
        raise invalid_arguments("specify --user or --global")
    cli.announce(f'Listing limits for user "{cli.options["user"]}" ...')
    limits = _require_user(cli, cli.options["user"]).limits
    return Message(to_json(limits), limits)


@commands.add("set_user_limits", "<username> <definition>")
def set_user_limits(cli: Invocation) -> None:
    """Set a user's max-connections or max-channels."""
    name, definition = cli.arguments
    cli.announce(f'Setting user limits to "{definition}" for user "{name}" ...')
    _require_user(cli, name)
    cli.change(api.SetUserLimits(user=name, limits=parse_json_object(definition)))


@commands.add("clear_user_limits", "<username> <limit>")
def clear_user_limits(cli: Invocation) -> None:
    """Remove a user's max-connections, max-channels or all limits."""
    name, limit = cli.arguments
    scope = "all limits" if limit == "all" else f'"{limit}" limit'
    cli.announce(f'Clearing {scope} for user "{name}" ...')
    current = _require_user(cli, name).limits
    if cleared := dict.fromkeys(current if limit == "all" else [limit], NO_LIMIT):
        cli.change(api.SetUserLimits(user=name, limits=cleared))
