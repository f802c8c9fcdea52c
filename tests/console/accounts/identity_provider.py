"""A real OpenID Connect provider (Canaille) that runs locally, with signed-in users."""

from __future__ import annotations

import os
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any
from unittest.mock import patch
from urllib.parse import parse_qs, urlsplit
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

import requests

from tests.timeouts import WAIT_TIMEOUT_S


class _QuietHandler(WSGIRequestHandler):
    def log_message(self, *args: Any) -> None:
        """Suppress the request log."""


class Provider:
    """An identity provider. Users signed in by ``sign_in`` have already consented to the console."""

    def __init__(self, app: Any, url: str) -> None:
        from canaille.backends import Backend

        self.url = url
        self.secret = uuid.uuid4().hex
        self._app = app
        self._backend = Backend.instance
        self._user: Any = None
        app.before_request(self._attach_session)

    def _attach_session(self) -> None:
        from canaille.app.session import UserSession
        from flask import g

        if self._user is not None:
            g.session = UserSession(user=self._user, last_login_datetime=datetime.now(UTC))

    def register(self, callback: str) -> None:
        """Register the console as a client named ``console``."""
        from canaille.app import models

        with self._app.app_context():
            client = models.Client(
                client_id="console",
                client_secret=self.secret,
                client_name="console",
                client_uri="http://testserver",
                redirect_uris=[callback],
                grant_types=["authorization_code", "refresh_token"],
                response_types=["code"],
                scope=["openid", "profile", "email", "groups"],
                token_endpoint_auth_method="client_secret_post",
            )
            self._backend.save(client)
            client.audience = [client]
            self._backend.save(client)

    def sign_in(self, name: str, *groups: str) -> None:
        """Create the user if needed, make ``groups`` their only groups, and sign them in."""
        from canaille.app import models

        with self._app.app_context():
            user = self._backend.get(models.User, user_name=name)
            if user is None:
                user = models.User(
                    user_name=name, display_name=name, family_name="Li", emails=[f"{name}@example.org"]
                )
                self._backend.save(user)
                client = self._backend.get(models.Client, client_id="console")
                consent = models.Consent(
                    consent_id=name,
                    client=client,
                    subject=user,
                    scope=client.scope,
                    issue_date=datetime.now(UTC),
                )
                self._backend.save(consent)
            for group in self._backend.query(models.Group):
                self._backend.delete(group)
            for group in groups:
                self._backend.save(models.Group(display_name=group, members=[user]))
            self._user = user

    def access_token(self, callback: str) -> str:
        """Return an access token (a JWT) of the signed-in user, from the authorization code flow."""
        client = {"client_id": "console", "redirect_uri": callback}
        query = {**client, "response_type": "code", "scope": "openid profile groups"}
        redirect = requests.get(
            f"{self.url}/oauth/authorize", query, allow_redirects=False, timeout=WAIT_TIMEOUT_S
        )
        code = parse_qs(urlsplit(redirect.headers["Location"]).query)["code"][0]
        form = {**client, "client_secret": self.secret, "grant_type": "authorization_code", "code": code}
        return str(
            requests.post(f"{self.url}/oauth/token", form, timeout=WAIT_TIMEOUT_S).json()["access_token"]
        )

    def delete_user(self, name: str) -> None:
        """Delete the account, as when its owner leaves the organization."""
        from canaille.app import models

        self._user = None
        with self._app.app_context():
            self._backend.delete(self._backend.get(models.User, user_name=name))


@contextmanager
def run_provider() -> Iterator[Provider]:
    """Run an identity provider for the duration of the context."""
    os.environ["AUTHLIB_INSECURE_TRANSPORT"] = "1"  # loopback traffic only
    from authlib.oidc.core.grants.util import generate_id_token
    from canaille import create_app
    from joserfc.jwk import JWKRegistry

    key = JWKRegistry.generate_key("RSA", 2048)
    key.ensure_kid()
    server = WSGIServer(("127.0.0.1", 0), _QuietHandler)
    host = f"localhost:{server.server_port}"
    app = create_app(
        config={
            "TESTING": True,
            "SECRET_KEY": uuid.uuid4().hex,
            "WTF_CSRF_ENABLED": False,
            "PREFERRED_URL_SCHEME": "http",
            "SERVER_NAME": host,
            "CANAILLE": {"DATABASE": "memory", "JAVASCRIPT": False},
            "CANAILLE_OIDC": {"ACTIVE_JWKS": [key.as_dict(private=True)], "REQUIRE_NONCE": False},
        }
    )
    server.set_app(app)
    thread = threading.Thread(target=server.serve_forever, name="identity provider", daemon=True)
    thread.start()
    try:
        # Canaille's access tokens have no jti claim. One that is refreshed within a second would equal its revoked
        # predecessor and be rejected.
        with patch(
            "canaille.oidc.provider.generate_id_token",
            lambda **claims: generate_id_token(**claims, nonce=uuid.uuid4().hex),
        ):
            yield Provider(app, f"http://{host}")
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
