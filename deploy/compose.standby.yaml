# Publishes the nodes' cluster ports for another site. Use it on both sites. See docs/guides/compose.md.
# Add these lines to .env, so that every later command uses this file too:
#
#   COMPOSE_FILE=compose.yaml:compose.standby.yaml
#   MQ_SITE_ADDRESS=192.0.2.10
services:
  node1:
    ports: ["${MQ_SITE_ADDRESS:?set it to the IP address at which the other site reaches this host}:25672:25672"]
  node2:
    ports: ["${MQ_SITE_ADDRESS}:25673:25672"]
  node3:
    ports: ["${MQ_SITE_ADDRESS}:25674:25672"]
