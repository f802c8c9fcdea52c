"""Every URI that a new link may have means the same to RabbitMQ's ``amqp_uri:parse``."""

from __future__ import annotations

import os
import random
import subprocess
from contextlib import suppress
from pathlib import Path

from brokers.embedded.engine.core.links.uri import AmqpUri, describe_ambiguity
from tests.bench.rabbitmq import REFERENCE
from tests.timeouts import WAIT_TIMEOUT_S

PARTS = (
    ("amqp://", "amqps://", "AMQP://"),
    ("", "", "u@", "u:p@", "u:@", ":p@", "@", "u%40:p%3A@", "h#@", "u:p:q@"),
    ("", "h", "a.b-c", "127.0.0.1", "[::1]"),
    ("", "", ":1", ":65535", ":0"),
    ("", "/", "/bank", "/%2F", "/a%2fb", "/%C3%A9"),
    (
        "",
        "",
        "?",
        "?heartbeat=7",
        "?heartbeat=7&heartbeat=8",
        "?heartbeat=%37",
        "?virtual_host=v",
        "?x=y&password=z",
    ),
)
INSERTIONS = ("%41", "%2", "%+1", "%00", *"#@:/?&=%[]+ \\;éa1")
PROGRAM = """
{ok, Text} = file:read_file("uris"),
Show = fun(Uri) ->
    Fields = case amqp_uri:parse(Uri, <<"default">>) of
        {ok, P} when element(1, P) == amqp_params_direct -> [element(4, P)];
        {ok, P} ->
            Default = case element(11, P) of none -> 5672; _ -> 5671 end,
            Port = case element(6, P) of undefined -> Default; Given -> Given end,
            [element(N, P) || N <- [4, 2, 3, 5]] ++ [integer_to_list(N) || N <- [Port, element(9, P)]];
        {error, _} -> ["rejected"]
    end,
    [lists:join($|, Fields), $\\n]
end,
logger:set_primary_config(level, none),
ok = file:write_file("parsed", lists:map(Show, binary:split(Text, <<"\\n">>, [global]))),
halt().
"""


def describe(uri: AmqpUri) -> str:
    remote = (uri.user, uri.reveal_password(), uri.host, uri.port, int(uri.options.get("heartbeat", 10)))
    return "|".join(map(str, (uri.vhost or "default", *(() if uri.is_local else remote))))


def test_an_accepted_uri_means_the_same_to_rabbitmq(tmp_path: Path) -> None:
    generator = random.Random(85)
    accepted = {}
    for _ in range(40_000):
        text = "".join(map(generator.choice, PARTS))
        for _ in range(generator.randrange(3)):
            at = generator.randint(7, len(text))
            text = text[:at] + generator.choice(INSERTIONS) + text[at:]
        if not describe_ambiguity({"uri": text}):
            with suppress(ValueError):
                accepted[text] = describe(AmqpUri.parse(text))
    assert len(accepted) > 2000
    (tmp_path / "uris").write_text("\n".join(accepted))
    variables = {"PATH": REFERENCE.search_path, "ERL_LIBS": str(REFERENCE.scripts.parent / "plugins")}
    command = ["erl", "-noshell", "-eval", PROGRAM]
    subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True, timeout=WAIT_TIMEOUT_S)
    pairs = zip(accepted.items(), (tmp_path / "parsed").read_text().split("\n")[:-1], strict=True)
    assert [(text, ours, theirs) for (text, ours), theirs in pairs if ours != theirs] == []
