"""MQTT 3.1, 3.1.1 and 5. Section numbers refer to the specification of MQTT 5.

See docs/design/protocols.md#mqtt-and-stomp.
"""
