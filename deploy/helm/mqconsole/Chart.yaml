apiVersion: v2
name: mqconsole
description: A replicated AMQP 0-9-1 broker with an operations console
type: application
version: 1.1.0
appVersion: "1.1.0"
kubeVersion: ">=1.27.0-0"
keywords: [amqp, message-broker, rabbitmq, raft]
