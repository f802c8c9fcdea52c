# Publishes the nodes' cluster ports for another site. Use it on both sites. See docs/compose.md.
#
#   MQ_SITE_ADDRESS=192.0.2.10 docker compose -f compose.yaml -f compose.standby.yaml up --detach --wait
services:
  node1:
    ports: ["${MQ_SITE_ADDRESS:?set it to the IP address at which the other site reaches this host}:25672:25672"]
  node2:
    ports: ["${MQ_SITE_ADDRESS}:25673:25672"]
  node3:
    ports: ["${MQ_SITE_ADDRESS}:25674:25672"]
