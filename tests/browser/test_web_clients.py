"""MQTT.js and stomp.js exchange messages from a web page."""

from __future__ import annotations

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Final

import pytest
from playwright.sync_api import Page

from tests.browser.npm import install_packages
from tests.cluster.harness import Cluster, free_port
from tests.prerequisites import require_program
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

EXCHANGE_MESSAGES: Final = """async ([mqttUrl, stompUrl, timeoutMs]) => {
  const exchange = async () => {
    const device = await mqtt.connectAsync(mqttUrl, { protocolVersion: 5, reconnectPeriod: 0 }, false);
    await device.subscribeAsync("commands/+", { qos: 1 });
    const command = new Promise((resolve) => device.on("message", (topic, body) => resolve([topic, `${body}`])));

    const app = new StompJs.Client({
      brokerURL: stompUrl, connectHeaders: { login: "guest", passcode: "guest" }, reconnectDelay: 0,
    });
    await new Promise((resolve, reject) => {
      app.configure({ onConnect: resolve, onWebSocketClose: reject });
      app.activate();
    });
    let onReading;
    const reading = new Promise((resolve) => { onReading = (message) => resolve([...message.binaryBody]); });
    await new Promise((resolve) => {
      app.watchForReceipt("subscribed", resolve);
      app.subscribe("/topic/readings.*", onReading, { receipt: "subscribed" });
    });

    app.publish({ destination: "/topic/commands.lamp", body: "开" });
    await device.publishAsync("readings/lamp", new Uint8Array([0, 255]), { qos: 1 });
    const result = [await command, await reading, app.webSocket.protocol];
    await Promise.all([device.endAsync(), app.deactivate()]);
    return result;
  };
  return Promise.race([exchange(), new Promise((resolve) => setTimeout(resolve, timeoutMs, "timeout"))]);
}"""


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b'<link rel="icon" href="data:,">')


def test_mqtt_and_stomp_clients_exchange_messages(page: Page, tmp_path: Path) -> None:
    require_program("npm", "npm")
    packages = install_packages(Path(__file__).with_name("web_clients"), tmp_path)
    ports = {"MQ_WEB_MQTT_PORT": str(free_port()), "MQ_WEB_STOMP_PORT": str(free_port())}
    # Chromium lets only a page that was really loaded from loopback connect there.
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            page.goto(f"http://127.0.0.1:{server.server_port}/")
        finally:
            server.shutdown()
    for script in ("mqtt/dist/mqtt.min.js", "@stomp/stompjs/bundles/stomp.umd.min.js"):
        page.add_script_tag(path=packages / script)
    with Cluster(tmp_path / "home", 1, ports) as cluster:
        cluster.start()
        urls = [f"ws://127.0.0.1:{port}/ws" for port in ports.values()]
        result = page.evaluate(EXCHANGE_MESSAGES, [*urls, WAIT_TIMEOUT_S * 1000])
    assert result == [["commands/lamp", "开"], [0, 255], "v12.stomp"]
