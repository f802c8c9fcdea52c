# Enables MQTT and STOMP, also over WebSocket, and publishes their ports. See docs/guides/protocol-listeners.md.
# Add this line to .env, so that every later command uses this file too:
#
#   COMPOSE_FILE=compose.yaml:compose.protocols.yaml
#
# Web STOMP starts at 15774, because 15674 is the management port of node3.
services:
  node1:
    environment: &protocols {MQ_PROTOCOLS: "mqtt,web_mqtt,stomp,web_stomp"}
    ports:
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:1883:1883"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15675:15675"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:61613:61613"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15774:15674"
  node2:
    environment: *protocols
    ports:
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:1884:1883"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15775:15675"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:61713:61613"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15874:15674"
  node3:
    environment: *protocols
    ports:
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:1885:1883"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15875:15675"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:61813:61613"
      - "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15974:15674"
